package access

import (
	"testing"
)

func TestGroupGrantIsSeparate(t *testing.T) {
	g, err := ParseGrant(Group, "app-*")
	if err != nil || g.String() != "group app-*" {
		t.Fatalf("got %v, %v", g, err)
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

func TestAPatternCanNameAnyGroup(t *testing.T) {
	for pattern, names := range map[string][2]string{ // one that matches, and one that does not
		"team/app": {"team/app", "team/ap"}, "$Default": {"$Default", "$"}, "order service": {"order service", "order"},
		"größe:*": {"größe:*", "größe*"}, "a%2A": {"a*", "ab"}, "%2A*": {"*,", "a"}, "100%25": {"100%", "100%25"},
		"a%2Cb%0A": {"a,b\n", "a"}, "a%20b": {"a b", "a%20b"},
	} {
		for action, prefix := range map[Action]string{Group: "", Consume: "t/"} {
			g, err := ParseGrant(action, prefix+pattern)
			if err != nil {
				t.Errorf("%s: %v", pattern, err)
			}
			for i, name := range names {
				need := Need{Actions: []Action{action}, Name: EscapeGroup(name)}
				if action == Consume {
					need.Name, need.Group = "t", need.Name
				}
				if (Grants{g}).Meet(need) != (i == 0) || need.Grant().Validate() != nil {
					t.Errorf("wrong decision of %s for %s", g, need.Grant())
				}
			}
		}
	}
	for _, bad := range []string{"", "a,b", "a*b", "**", "100%", " a", "a\n", "\xff"} {
		if _, err := ParseGrant(Group, bad); err == nil {
			t.Errorf("%q is accepted", bad)
		}
	}
	for _, narrow := range []string{"a", "a%2A", "a%2A*"} { // a token must not widen its user's grant
		if (Grant{Action: Group, Name: narrow}).Covers(Grant{Action: Group, Name: "a*"}) {
			t.Errorf("%s covers a*", narrow)
		}
	}
}
