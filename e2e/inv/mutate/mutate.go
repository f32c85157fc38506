// Package mutate turns single safety rules off, to prove that a test notices. No product code
// imports it: the testdata/switches.patch of a package puts its switches in, and only `make
// invariants` and `make sim-mutations` apply these. MALACHI_MUTATE lists the rules that are off.
package mutate

import (
	"os"
	"slices"
	"strings"
)

var current = strings.Split(os.Getenv("MALACHI_MUTATE"), ",")

// On reports whether the safety rule of this name is switched off.
func On(name string) bool { return slices.Contains(current, name) }
