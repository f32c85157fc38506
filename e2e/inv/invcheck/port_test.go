package main

import "testing"

const (
	oldSource     = "func hear(n int) {\n\tif n > most {\n\t\tstop(n, 1)\n\t}\n}\n"
	mutatedSource = "func hear(n int) {\n\tif n > most && !(mutate.On(\"x\") && n > 0) {\n\t\tstop(n, 1)\n\t}\n}\n"
)

func portTo(source string) (string, bool) {
	old := splitDeclarations("old.go", oldSource)[0]
	current, found := findSuccessor(old, splitDeclarations("new.go", source))
	edits, ok := portSwitches(old, splitDeclarations("old.go", mutatedSource)[0], current)
	return applyEdits(source, edits), found && ok
}

func TestSwitchFollowsRenameMoveAndReformat(t *testing.T) {
	const before = "func other() {}\n\n// check has a comment.\nfunc check(size int) {\n\tif size > limit "
	const after = "{\n\t\tstop(\n\t\t\tsize,\n\t\t\t1,\n\t\t)\n\t}\n}\n"
	want := before + `&& !(mutate.On("x") && size > 0) ` + after
	if got, ok := portTo(before + after); !ok || got != want {
		t.Fatalf("got %v\n%s\nwant\n%s", ok, got, want)
	}
}

func TestSwitchInRestructuredCodeIsReported(t *testing.T) {
	for _, source := range []string{
		"func hear(n int) {\n\tstop(n, 1)\n}\n",
		"func hear(n int) {\n\tif n > most || closed {\n\t\tstop(n, 1)\n\t}\n}\n",
		"var unrelated int\n",
	} {
		if got, ok := portTo(source); ok {
			t.Errorf("ported to\n%s", got)
		}
	}
}
