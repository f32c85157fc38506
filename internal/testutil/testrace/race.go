//go:build race

// Package testrace tells tests whether they run under the race detector, which slows them down
// about tenfold.
package testrace

// Enabled reports whether the race detector is on.
const Enabled = true
