// Package scenarios tests simulated clusters in ways that a script cannot: with concurrent clients
// whose histories must be linearizable, and with fixed procedures whose every result is known. A
// scenario fails if its fault did not take effect.
package scenarios
