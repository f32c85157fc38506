package access

import "testing"

func TestGroupGrantIsSeparateAndNeedsItsLevel(t *testing.T) {
	g, err := ParseGrant(Group, "app-*")
	if u := (&User{Grants: Grants{g}}); err != nil || g.String() != "group app-*" || u.Level() != LevelGroup {
		t.Fatalf("%v at level %d: %v", g, u.Level(), err)
	}
	need := Need{Actions: []Action{Group}, Name: "app-1"}
	for other, want := range map[Grant]bool{
		g: true, {Action: Admin}: true, {Group, "b*", ""}: false, {Consume, "*", "*"}: false, {Action: Operate}: false,
	} {
		if (Grants{other}).Meet(need) != want || g.Covers(other) != (other == g) {
			t.Errorf("wrong decision for %v", other)
		}
	}
}
