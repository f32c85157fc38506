package main

import (
	"context"
	"fmt"
	"os"
	"testing"
	"testing/synctest"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// TestSample ends in the way that its mutation switch names.
func TestSample(t *testing.T) {
	t.Log("not a failure")
	switch os.Getenv("MALACHI_MUTATE") {
	case "assertion":
		t.Run("subtest", func(t *testing.T) { t.Error("got 1,\nwant 2") })
	case "assertion-then-panic":
		t.Error("got nil")
		panic("nil pointer")
	case "panic":
		panic("nil pointer")
	case "property-panic":
		rapid.Check(t, func(*rapid.T) { panic("nil pointer") })
	case "exit":
		os.Exit(1)
	case "skip":
		t.Skip()
	case "wait":
		synctest.Test(t, func(t *testing.T) { testwait.Until(t, "never", func() bool { return false }) })
	case "deadline":
		t.Error(fmt.Errorf("produce:\n%w", context.DeadlineExceeded))
		t.Error("the record is missing")
	}
}

func TestOnlyAFailedAssertionDetectsAMutation(t *testing.T) {
	if testing.Short() {
		t.Skip("it compiles test2json; make test ALL=1 runs it")
	}
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	r := runner{flags: "GOFLAGS=" + os.Getenv("GOFLAGS")}
	for name, want := range map[string]bool{
		"": false, "assertion": true, "assertion-then-panic": true,
		"panic": false, "property-panic": false, "exit": false, "skip": false, "wait": false, "deadline": false,
	} {
		result := r.runTest(self, mutation{pkg: ".", test: "TestSample"}, name, 0)
		if result.assertionFailed() != want || result.passed != (name == "") {
			t.Errorf("%q: detected: %v, passed: %v\n%s", name, result.assertionFailed(), result.passed, result.output)
		}
	}
}
