package main

import (
	"os"
	"testing"

	"github.com/malachilog/malachi/e2e/inv/testrepo"
)

func TestStaleDetectionCannotPass(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	if os.Getenv("IS_CHECKER") != "" {
		if err := runMutations(t.TempDir(), "", ""); err != nil {
			t.Fatal(err)
		}
		return
	}
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	r := testrepo.New(t, "../../..")
	r.Append("Makefile", "checker:\n\t$(WITH_TOOLS) IS_CHECKER=1 '"+self+"' -test.run="+t.Name()+"\n")
	r.CheckCache("make checker", "1 cached")
}
