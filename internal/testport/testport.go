// Package testport reserves loopback ports for tests that must know an address before a server
// listens on it, or that restart a server at the same address.
//
// Listening on port 0 and closing the listener is not enough: any outgoing connection or other test
// may take the port in between. These ports are below the kernel's ephemeral range, and a UDP
// socket on a companion port locks each against other test processes.
package testport

import (
	"math/rand/v2"
	"net"
	"strconv"
	"testing"

	_ "github.com/malachilog/malachi/internal/testenv" // shared test set-up
)

const (
	firstPort = 10_000
	portCount = 10_000 // also the distance from a port to its lock
)

// Reserve returns n addresses with consecutive ports, reserved until the test ends.
func Reserve(t testing.TB, n int) []string {
	t.Helper()
	var addresses []string
	start := rand.IntN(portCount)
	for i := range portCount {
		// The first port is never used, which ends a run at the wraparound.
		if port := firstPort + (start+i)%portCount; port == firstPort || !lockPort(t, port) {
			addresses = nil
		} else if addresses = append(addresses, loopbackAddress(port)); len(addresses) == n {
			return addresses
		}
	}
	t.Fatalf("no %d consecutive free ports", n)
	return nil
}

func lockPort(t testing.TB, port int) bool {
	lock, err := net.ListenPacket("udp", loopbackAddress(port+portCount))
	if err != nil {
		return false
	}
	t.Cleanup(func() { _ = lock.Close() })
	probe, err := net.Listen("tcp", loopbackAddress(port))
	return err == nil && probe.Close() == nil
}

func loopbackAddress(port int) string { return "127.0.0.1:" + strconv.Itoa(port) }
