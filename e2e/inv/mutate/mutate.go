// Package mutate turns single safety rules off, to prove that a test notices. No product code
// imports it: the testdata/switches.patch of a package puts its switches in, and only `make
// invariants` applies these.
package mutate

import "os"

var current = os.Getenv("MALACHI_MUTATE")

// On reports whether the safety rule of this name is switched off.
func On(name string) bool { return current == name }
