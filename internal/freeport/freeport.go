// Package freeport reserves ports for a server whose address must be known before it listens, or
// that restarts at the same address.
//
// Listening on port 0 and closing the listener is not enough: any outgoing connection or other
// listener may take the port in between. These ports are below the kernel's ephemeral range, and a
// UDP socket on a companion port locks each against other processes that use this package.
package freeport

import (
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
)

const (
	// firstPort is above 10080, the highest port to which browsers and Node.js's fetch refuse to
	// connect.
	firstPort = 10_100
	portCount = 9_900
	// lockDistance is the same in all versions, so that they exclude each other.
	lockDistance = 10_000
)

// Set holds reserved ports until Release. It is not safe for concurrent use.
type Set struct{ locks []net.PacketConn }

// Reserve returns n addresses of a host with consecutive ports.
func (s *Set) Reserve(host string, n int) (addresses []string, _ error) {
	var last error
	start := rand.IntN(portCount)
	for i := range portCount {
		port := firstPort + (start+i)%portCount
		if port == firstPort { // it is never used, which ends a run at the wraparound
			addresses = nil
			continue
		}
		address := net.JoinHostPort(host, strconv.Itoa(port))
		if err := s.lock(address, port); err != nil {
			addresses, last = nil, err
		} else if addresses = append(addresses, address); len(addresses) == n {
			return addresses, nil
		}
	}
	return nil, fmt.Errorf("find a free port: %w", last)
}

func (s *Set) lock(address string, port int) error {
	lock, err := net.ListenPacket("udp", "127.0.0.1:"+strconv.Itoa(port+lockDistance))
	if err != nil {
		return err
	}
	probe, err := net.Listen("tcp", address)
	if err != nil {
		_ = lock.Close() // it has sent nothing
		return err
	}
	s.locks = append(s.locks, lock)
	return probe.Close()
}

// Release lets others reserve the ports.
func (s *Set) Release() {
	for _, lock := range s.locks {
		_ = lock.Close() // it has sent nothing
	}
	s.locks = nil
}
