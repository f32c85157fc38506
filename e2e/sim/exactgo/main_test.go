package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

func TestEditChangesOnlyItsFunction(t *testing.T) {
	const source = "package p\nfunc a() { x := 1 }\nfunc b() { x := 2; if y { x := 3 } }\n"
	for e, want := range map[edit]string{
		{"p.go", "a", "", "f();"}:      "func a() {f(); x := 1 }\nfunc b() { x := 2; if y { x := 3 } }\n",
		{"p.go", "b", "x :=", "; f()"}: "func a() { x := 1 }\nfunc b() { x := 2; f(); if y { x := 3; f() } }\n",
	} {
		if got, err := e.apply([]byte(source)); err != nil || string(got) != "package p\n"+want {
			t.Errorf("%v: got %s, %v", e, got, err)
		}
	}
	for _, e := range []edit{{"p.go", "c", "", "f();"}, {"p.go", "a", "y :=", "; f()"}} {
		if got, err := e.apply([]byte(source)); err == nil {
			t.Errorf("%v has no place, but gives %s", e, got)
		}
	}
}

// This fails in the merge gate after a Go upgrade, although only the full check builds the copy.
func TestEditsFitThisGoRelease(t *testing.T) {
	root, err := exec.CommandContext(t.Context(), "go", "env", "GOROOT").Output()
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range edits {
		source, err := os.ReadFile(filepath.Join(strings.TrimSpace(string(root)), "src", e.file))
		if err == nil {
			_, err = e.apply(source)
		}
		if err != nil {
			t.Error(err)
		}
	}
}
