package main

import (
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv/testrepo"
)

func TestSelectsLongAndTouchedTests(t *testing.T) {
	r := testrepo.New(t, "../../..")
	r.Append("servertest/a.go", `package servertest; import "testing"
		type S int; func New() S; func (*S) Start() { testing.Short() }`)
	r.Append("a/a_test.go", `package a; import ("pgregory.net/rapid"; s "`+modulePrefix+`servertest")
		func TestFast() {}; func TestHelper() { s.New().Start() }; func TestProperty() { rapid.Check() }
		func TestTable() { table[0]() }`)
	r.Append("a/b_test.go", `package a; import "testing"; var table = []func(){func() { testing.Short() }}`)
	t.Chdir(r.Dir)
	const all = "./a -run=^(TestHelper|TestProperty|TestTable)$\n"
	for _, c := range []struct {
		changed, since, long string
		switches             int
	}{
		{"README.md", "", all, 0},
		{"a/README.md", "HEAD", "", 0},
		{"a/b_test.go", "HEAD", "./a -run=^(TestTable)$\n", 0},
		{"a/testdata/new", "HEAD", all, 0},
		{"library/library.go", "HEAD", "", 1},
		{"user/user_test.go", "HEAD", "", 1},
	} {
		if out, err := r.Run("git add -A && git commit -qm next"); err != nil {
			t.Fatal(err, out)
		}
		r.Append(c.changed, "\n")
		var long strings.Builder
		if err := printTests(&long, readsShort, c.since); err != nil || long.String() != c.long {
			t.Errorf("%s: got %q, %v, want %q", c.changed, &long, err, c.long)
		}
		got, err := keepTouched([]mutation{{"library.off", "./user", "TestWords"}}, "HEAD")
		if err != nil || len(got) != c.switches {
			t.Errorf("%s touches %v, %v", c.changed, got, err)
		}
	}
}
