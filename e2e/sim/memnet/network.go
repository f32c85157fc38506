// Package memnet is TCP, UDP and DNS in memory, for a testing/synctest bubble.
//
// Every message takes a random time below half a millisecond. A cut link drops packets, and holds
// the bytes of a connection until it heals. Buffers are unlimited: a writer that waited while it
// held a mutex would stop the bubble's clock.
//
// One lock guards a Network and all its parts, so everything is safe for concurrent use. There are
// timers, but no goroutines.
package memnet

import (
	"math/rand/v2"
	"net/netip"
	"sync"
	"syscall"
	"time"

	"github.com/cespare/xxhash/v2"
)

const (
	minDelay = 100 * time.Microsecond
	maxDelay = 500 * time.Microsecond
	// giveUpAfter is when TCP gives up on a dial, and on a connection to a host without power.
	giveUpAfter = 2 * time.Minute
)

// Network connects hosts.
type Network struct {
	mu      sync.Mutex
	rng     *rand.Rand
	hosts   []*Host
	cuts    map[link]bool
	conns   map[*conn]bool // the ends that are not closed
	changed chan struct{}  // closed when a link may have come up, or a process has ended
	digest  uint64
	shape   *shape // or nil
}

type link struct{ from, to *Host }

// New returns an empty network. The seed determines the sequence of delays.
func New(seed uint64) *Network {
	return &Network{
		rng: rand.New(rand.NewPCG(seed, 1)), cuts: map[link]bool{}, conns: map[*conn]bool{},
		changed: make(chan struct{}),
	}
}

// Host is a machine with a DNS name and one address.
type Host struct {
	net  *Network
	name string
	ip   netip.Addr

	off       bool
	latency   time.Duration
	listeners map[uint16]*listener
	processes []*Process
	lastPort  uint16
	messages  map[uint16]int // see Sent
	dials     map[uint16]int
	bytesIn   map[uint16]int // see Bytes
	bytesOut  map[uint16]int
}

// AddHost adds a host. Its address is in 127.1.0.0/16, so that code which bypasses the simulation
// cannot leave the real machine. On every host, 127.0.0.1 is that host.
func (n *Network) AddHost(name string) *Host {
	n.mu.Lock()
	defer n.mu.Unlock()
	i := len(n.hosts) + 1
	h := &Host{
		net: n, name: name, ip: netip.AddrFrom4([4]byte{127, 1, byte(i >> 8), byte(i)}),
		listeners: map[uint16]*listener{}, messages: map[uint16]int{}, dials: map[uint16]int{},
		bytesIn: map[uint16]int{}, bytesOut: map[uint16]int{},
	}
	n.hosts = append(n.hosts, h)
	return h
}

// Addr returns the host's IP address with a port.
func (h *Host) Addr(port uint16) string { return netip.AddrPortFrom(h.ip, port).String() }

// PowerOff ends the host's processes silently. Their peers get a reset at the next StartProcess,
// or time out.
func (h *Host) PowerOff() {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	h.off = true
	for _, p := range h.processes {
		p.end()
	}
	h.processes = nil
}

// SetLatency adds a delay to each message between the host and another one.
func (h *Host) SetLatency(d time.Duration) {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	h.latency = d
}

// Sent counts the host's writes and packets to or from a service's port, and its dials to it.
func (h *Host) Sent(port uint16) (messages, dials int) {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	return h.messages[port], h.dials[port]
}

// Bytes counts what the host has received and sent on the connections to or from a service's port.
// It counts nothing on a network with a flow rate.
func (h *Host) Bytes(port uint16) (in, out int) {
	h.net.mu.Lock()
	defer h.net.mu.Unlock()
	return h.bytesIn[port], h.bytesOut[port]
}

// pickPort returns an ephemeral port.
func (h *Host) pickPort() uint16 {
	for {
		if h.lastPort = max(h.lastPort+1, 1<<15); h.listeners[h.lastPort] == nil {
			return h.lastPort
		}
	}
}

// CutOneWay stops the traffic from one host to another. Open connections still deliver in the other
// direction, but neither host can open a new one.
func (n *Network) CutOneWay(from, to *Host) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cuts[link{from, to}] = true
}

// Cut stops the traffic between two hosts.
func (n *Network) Cut(a, b *Host) {
	n.CutOneWay(a, b)
	n.CutOneWay(b, a)
}

// Heal ends all cuts.
func (n *Network) Heal() {
	n.mu.Lock()
	defer n.mu.Unlock()
	clear(n.cuts)
	n.wakeAll()
}

// Reset breaks all connections of a host at both ends, and discards their unread bytes.
func (n *Network) Reset(h *Host) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for c := range n.conns {
		if c.owner.host == h || c.peer.owner.host == h {
			c.fail(syscall.ECONNRESET)
		}
	}
}

func (n *Network) wakeAll() {
	close(n.changed)
	n.changed = make(chan struct{})
	for c := range n.conns {
		c.readable.Broadcast()
	}
}

func (n *Network) carries(from, to *Host) bool {
	return !from.off && !to.off && !n.cuts[link{from, to}]
}

func (n *Network) drawDelay(from, to *Host) time.Duration {
	if n.shape != nil {
		return n.drawShapedDelay(from, to)
	}
	delay := minDelay + time.Duration(n.rng.Int64N(int64(maxDelay-minDelay)))
	if from != to {
		delay += from.latency + to.latency
	}
	return delay
}

// Digest summarizes the content, order and times of all messages so far.
func (n *Network) Digest() uint64 {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.digest
}

func (n *Network) addToDigest(message []byte) {
	n.digest = n.digest*31 + xxhash.Sum64(message) + uint64(time.Now().UnixNano())
}
