// Package testport reserves loopback ports for tests; see package freeport.
package testport

import (
	"testing"

	"github.com/malachilog/malachi/internal/freeport"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

// Reserve returns n addresses with consecutive ports, reserved until the test ends.
func Reserve(t testing.TB, n int) []string {
	t.Helper()
	var ports freeport.Set
	t.Cleanup(ports.Release)
	addresses, err := ports.Reserve("127.0.0.1", n)
	if err != nil {
		t.Fatal(err)
	}
	return addresses
}
