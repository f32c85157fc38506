package testport

import "testing"

func TestReservedPortsAreNeverHandedOutTwice(t *testing.T) {
	seen := map[string]bool{}
	for range 100 {
		for _, address := range Reserve(t, 5) {
			if seen[address] {
				t.Fatalf("%s was reserved twice", address)
			}
			seen[address] = true
		}
	}
}
