package membership

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// maxMeta is memberlist's limit for node metadata.
const maxMeta = 512

// node is one process that gossips.
type node struct {
	name   string
	id     storage.BrokerID
	boot   storage.Boot
	meta   Meta
	gossip string
	since  time.Time // first seen
	seen   time.Time
	skew   time.Duration
	skewAt time.Time // when skew was measured, or zero
}

// skewNow returns the clock skew, adjusted for any step of this broker's clock since it was
// measured. Otherwise a clock that has just jumped would still seem to agree with the others.
func (n *node) skewNow(now time.Time) time.Duration {
	if n.skewAt.IsZero() {
		return 0
	}
	step := now.Round(0).Sub(n.skewAt.Round(0)) - now.Sub(n.skewAt)
	return n.skew - step
}

// entry holds a broker's last known addresses, from its highest boot.
type entry struct {
	Boot      storage.Boot
	API       string
	RPC       string
	Raft      string
	Gossip    string
	downSince time.Time // when it went down; zero while alive
	// returns counts its recoveries after being down.
	returns uint64
	// registered is the gossip address given to Learn. Unlike a gossiped one, it can be a name.
	registered string
}

func (m *Membership) encodeMeta(meta Meta) ([]byte, error) {
	b, err := proto.Marshal(&intrav1.MemberMeta{
		ClusterId:   m.cfg.Cluster[:],
		Broker:      uint64(m.cfg.Self),
		Boot:        uint64(m.cfg.Boot),
		ApiAddress:  meta.API,
		RpcAddress:  meta.RPC,
		RaftAddress: meta.Raft,
		Attributes:  meta.Attributes,
		Version:     meta.Version,
		Level:       uint32(meta.Level),
		Load:        meta.Load,
		State:       meta.State,
	})
	if err != nil {
		return nil, fmt.Errorf("encode gossip metadata: %w: %w", storage.ErrInvalid, err)
	}
	if len(b) > maxMeta {
		return nil, fmt.Errorf("gossip metadata takes %d bytes, the limit is %d: use fewer or shorter attributes: %w",
			len(b), maxMeta, storage.ErrTooLarge)
	}
	return b, nil
}

// decodeMeta parses a node's untrusted metadata.
func decodeMeta(b []byte) (c storage.ClusterID, id storage.BrokerID, boot storage.Boot, meta Meta, err error) {
	if len(b) > maxMeta {
		return c, 0, 0, meta, fmt.Errorf("%d bytes of meta: %w", len(b), storage.ErrTooLarge)
	}
	var p intrav1.MemberMeta
	if err := proto.Unmarshal(b, &p); err != nil {
		return c, 0, 0, meta, fmt.Errorf("meta: %w", storage.ErrCorrupt)
	}
	if len(p.GetClusterId()) != len(c) || p.GetBroker() == 0 {
		return c, 0, 0, meta, fmt.Errorf("meta without cluster or broker: %w", storage.ErrInvalid)
	}
	copy(c[:], p.GetClusterId())
	return c, storage.BrokerID(p.GetBroker()), storage.Boot(p.GetBoot()), Meta{
		API:        p.GetApiAddress(),
		RPC:        p.GetRpcAddress(),
		Raft:       p.GetRaftAddress(),
		Attributes: p.GetAttributes(),
		Version:    p.GetVersion(),
		Level:      storage.Level(p.GetLevel()),
		Load:       p.GetLoad(),
		State:      p.GetState(),
	}, nil
}

// indexNodes finds each broker's process with the highest boot, preferring the one seen first.
// Called with mu held, after each change of the set of nodes.
func (m *Membership) indexNodes() {
	m.current = make(map[storage.BrokerID]*node, len(m.nodes))
	for _, n := range m.nodes {
		best := m.current[n.id]
		if best == nil ||
			cmp.Or(cmp.Compare(best.boot, n.boot), n.since.Compare(best.since), cmp.Compare(n.name, best.name)) < 0 {
			m.current[n.id] = n
		}
	}
}

// updateSelf applies m.meta to this broker's node and entry. Called with mu held.
func (m *Membership) updateSelf() {
	if n := m.nodes[m.name]; n != nil {
		n.meta = m.meta
		m.recordAddresses(n)
	}
}

// recordAddresses updates the address book from a node. A starting process publishes no addresses
// until the cluster admits it, so the old ones are kept. Called with mu held.
func (m *Membership) recordAddresses(n *node) {
	e := m.addressBook[n.id]
	if e == nil {
		if n.meta.RPC+n.meta.Raft == "" && n.id != m.cfg.Self {
			return
		}
		if len(m.addressBook) >= maxKnownBrokers {
			return // only forged broker IDs can reach the limit
		}
		e = &entry{}
		m.addressBook[n.id] = e
	}
	if !e.downSince.IsZero() {
		e.returns++
	}
	e.downSince = time.Time{}
	if m.current[n.id] != n || n.boot < e.Boot || n.meta.RPC+n.meta.Raft == "" {
		return
	}
	now := entry{
		Boot: n.boot, API: n.meta.API, RPC: n.meta.RPC, Raft: n.meta.Raft, Gossip: n.gossip, returns: e.returns,
		registered: e.registered,
	}
	if now != *e {
		*e = now
		m.dirty = true
	}
}

// Members returns the live brokers sorted by ID, including this one and suspected ones.
func (m *Membership) Members() []Member {
	m.mu.Lock()
	defer m.mu.Unlock()
	out := make([]Member, 0, len(m.current))
	for id, n := range m.current {
		b := Member{
			ID:        id,
			Boot:      n.boot,
			Meta:      n.meta,
			Gossip:    n.gossip,
			Self:      id == m.cfg.Self,
			LastSeen:  n.seen,
			Skew:      n.skewNow(time.Now()),
			SkewKnown: !n.skewAt.IsZero(),
		}
		b.Attributes = maps.Clone(n.meta.Attributes)
		if b.Self {
			b.LastSeen, b.SkewKnown = time.Now(), true
		}
		out = append(out, b)
	}
	slices.SortFunc(out, func(a, b Member) int { return cmp.Compare(a.ID, b.ID) })
	return out
}

// Skewed returns the brokers, possibly including this one, whose clocks differ from the majority's
// by more than limit. Without a majority it returns none.
func (m *Membership) Skewed(limit time.Duration) map[storage.BrokerID]bool {
	clocks := map[storage.BrokerID]time.Duration{}
	for _, b := range m.Members() {
		if b.SkewKnown {
			clocks[b.ID] = b.Skew
		}
	}
	return findSkewed(clocks, limit)
}

func findSkewed(clocks map[storage.BrokerID]time.Duration, limit time.Duration) map[storage.BrokerID]bool {
	sorted := slices.Sorted(maps.Values(clocks))
	if len(sorted) == 0 {
		return nil
	}
	middle := sorted[(len(sorted)-1)/2] // in a majority, if there is one
	out := map[storage.BrokerID]bool{}
	for id, c := range clocks {
		if (c - middle).Abs() > limit {
			out[id] = true
		}
	}
	if 2*(len(clocks)-len(out)) <= len(clocks) {
		return nil
	}
	return out
}

// State returns the Meta.State of a broker, or "" if gossip does not see it. It never blocks.
func (m *Membership) State(id storage.BrokerID) string {
	m.mu.Lock()
	defer m.mu.Unlock()
	if n := m.current[id]; n != nil {
		return n.meta.State
	}
	return ""
}

// RaftAddress returns a broker's last known Raft address, even if it is down. It never blocks.
func (m *Membership) RaftAddress(id storage.BrokerID) (string, bool) {
	return m.address(id, func(e *entry) string { return e.Raft })
}

// Returns counts how often this process saw a broker recover after being down. It never blocks.
func (m *Membership) Returns(id storage.BrokerID) uint64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	if e := m.addressBook[id]; e != nil {
		return e.returns
	}
	return 0
}

// RPCAddress returns a broker's last known RPC address, even if it is down. It never blocks.
func (m *Membership) RPCAddress(id storage.BrokerID) (string, bool) {
	return m.address(id, func(e *entry) string { return e.RPC })
}

func (m *Membership) address(id storage.BrokerID, of func(*entry) string) (string, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if e := m.addressBook[id]; e != nil && of(e) != "" {
		return of(e), true
	}
	return "", false
}

// Absent returns how long gossip has not seen a broker, or 0 if it is alive. For a broker that was
// never seen, it counts from Open.
func (m *Membership) Absent(id storage.BrokerID) time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	if id == m.cfg.Self || m.current[id] != nil {
		return 0
	}
	since := m.opened
	if e := m.addressBook[id]; e != nil && e.downSince.After(since) {
		since = e.downSince
	}
	return max(time.Since(since), 1)
}

// Learn adds a broker's addresses from another source, such as its registration or a join response
// (boot 0). It replaces only addresses from an earlier boot, so that a moved broker can be found.
func (m *Membership) Learn(id storage.BrokerID, boot storage.Boot, rpc, raft, gossip string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	old := m.addressBook[id]
	if old != nil {
		old.registered = gossip
	}
	isOtherBroker := id != 0 && id != m.cfg.Self
	hasNoRoom := old == nil && len(m.addressBook) >= maxKnownBrokers
	isAlreadyKnown := old != nil && boot <= old.Boot
	if !isOtherBroker || hasNoRoom || isAlreadyKnown {
		return
	}
	e := entry{Boot: boot, RPC: rpc, Raft: raft, Gossip: gossip, registered: gossip}
	if old != nil {
		e.downSince, e.returns = old.downSince, old.returns
	}
	m.addressBook[id] = &e
	m.dirty = true
	m.notifyChanged()
}

// Forget drops removed brokers from the address book, so that they are no longer contacted.
func (m *Membership) Forget(removed func(storage.BrokerID) bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	before := len(m.addressBook)
	maps.DeleteFunc(m.addressBook, func(id storage.BrokerID, _ *entry) bool { return id != m.cfg.Self && removed(id) })
	if len(m.addressBook) < before {
		m.dirty = true
		m.notifyChanged()
	}
}
