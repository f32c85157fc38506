// Package testseed seeds randomized tests, so that a failure is due to a change and not to chance.
// It shares its variable with package rapid. `make test SEED=n` and `make hunt` set other values.
package testseed

import (
	"cmp"
	"flag"
	"fmt"
	"hash/fnv"
	"os"
	"testing"
)

// Variable is the environment variable from which all seeds derive. The default is 1.
const Variable = "RAPID_SEED"

// For returns a seed that depends only on Variable, the test's name and the labels.
func For(t testing.TB, labels ...any) uint64 {
	h := fnv.New64a()
	fmt.Fprintln(h, cmp.Or(os.Getenv(Variable), "1"), t.Name(), labels)
	return h.Sum64()
}

// StartRound seeds the next rapid.Check of a loop, which would otherwise repeat the same cases.
// That seed is global, so the test must not be parallel.
func StartRound(t testing.TB, round int) {
	t.Helper()
	t.Setenv(Variable, os.Getenv(Variable)) // panics in a parallel test
	seed := flag.Lookup("rapid.seed").Value
	previous := seed.String()
	t.Cleanup(func() { _ = seed.Set(previous) }) // it was valid before
	if round == 0 {                              // keeps -rapid.seed, which repeats a failure
		return
	}
	if err := seed.Set(fmt.Sprint(For(t, round))); err != nil {
		t.Fatal(err)
	}
}
