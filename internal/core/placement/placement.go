// Package placement chooses the replicas of a segment and the voters of a Raft group. It is pure,
// so every broker gets the same result from the same arguments.
//
// It uses rendezvous hashing: each broker has a score per key, and the highest scores win. A broker
// that joins or leaves affects only the placements that include it, and one that returns gets the
// same ones back. Every failure domain, such as a zone, gets one replica before any gets a second.
package placement

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/storage"
)

// Broker is a candidate for placement. One that is Absent, Failed, Draining or Skewed is never
// chosen.
type Broker struct {
	ID         storage.BrokerID
	Attributes map[string]string
	// Absent means that the broker is offline.
	Absent bool
	// Draining means that it is draining or decommissioning.
	Draining bool
	// Skewed: its clock is too far from the others'.
	Skewed bool
	// Failed: its storage has failed.
	Failed bool
	// Full means that its disk is full. See Penalty.
	Full bool
	// Disk is the last report of its free space, or nil. Choose ignores it: see HasRoom.
	Disk *space.Report
	// Incomplete is its space.Report.Incomplete. Choose ignores it: see OmitIncomplete.
	Incomplete map[storage.SegmentID]bool
	// Degraded: its disk hangs, or not all brokers can talk to it. See Penalty.
	Degraded bool
	// Settling means that it became usable, or unavailable, only recently. Choose ignores this, but
	// no existing replica moves because of such a broker.
	Settling bool
	// Overdue means that it has been unavailable for so long that its replicas and votes move to
	// other brokers.
	Overdue bool
	// SettledAt is when a usable broker has settled, or will have, after it last started or became
	// usable.
	SettledAt storage.Time
}

// Available reports whether the replicas on a broker can be read.
func (b Broker) Available() bool { return !b.Absent && !b.Failed }

// Usable reports whether a broker can take a new replica now.
func (b Broker) Usable() bool { return b.Fit() && b.Writable() }

// Stable reports whether a broker has been usable for long enough to move replicas to it.
func (b Broker) Stable() bool { return b.Usable() && !b.Settling }

// Writable reports whether a broker can be expected to store a record now.
func (b Broker) Writable() bool { return !b.Absent && !b.Failed && !b.Full && !b.Degraded }

// HasRoom reports whether a broker is expected to have the space for the copy of a sealed segment.
// See space.Report.FitsReplica.
func (b Broker) HasRoom(bytes uint64, isUrgent bool) bool {
	return !b.Full && (b.Disk == nil || b.Disk.FitsReplica(int64(bytes), isUrgent))
}

// CanLead reports whether a broker with a Kafka listener is named as the leader of partitions.
func (b Broker) CanLead() bool { return !b.Absent && !b.Draining && !b.Degraded }

const maxPenalty = 2

// Penalty ranks a broker: it is chosen, or made the primary, only if none with
// a lower penalty is left. A present fault counts for more than a recent one.
func (b Broker) Penalty(avoid map[storage.BrokerID]bool) int {
	switch {
	case !b.Writable():
		return maxPenalty
	case avoid[b.ID]:
		return 1
	}
	return 0
}

// Fit reports whether a broker may be chosen.
func (b Broker) Fit() bool { return !b.Absent && !b.Failed && !b.Draining && !b.Skewed }

// Rules constrain a placement. The zero value uses only the scores.
type Rules struct {
	// SpreadBy is the attribute that defines failure domains. If it is empty, each broker is its
	// own domain. Brokers without the attribute form one domain, which does not count toward
	// MinDomains.
	SpreadBy string
	// MinDomains is the number of failure domains to reach. 0 and 1 impose no constraint.
	MinDomains int
	// Hard makes MinDomains a requirement instead of best effort.
	Hard bool
	// Min is the minimum number of brokers, such as the quorum of a segment. 0 means 1.
	Min int
	// Avoid marks recently failed brokers. They are chosen, or made the primary, only as a last
	// resort.
	Avoid map[storage.BrokerID]bool
	// Keep lists the current holders. Eligible ones are chosen first, so that no data moves
	// needlessly.
	Keep []storage.BrokerID
}

// KeyOfSegment returns the placement key of a segment. Each segment has its own, so new brokers get
// load at the next roll.
func KeyOfSegment(id storage.SegmentID) uint64 {
	var b [40]byte
	copy(b[:16], id.Range.Topic[:])
	binary.LittleEndian.PutUint64(b[16:], uint64(id.Range.Timeline))
	binary.LittleEndian.PutUint32(b[24:], id.Range.Seq)
	binary.LittleEndian.PutUint32(b[28:], id.Seq)
	copy(b[32:], "segment")
	return xxhash.Sum64(b[:])
}

// KeyOfPartition returns the placement key of a Kafka partition's leader and segments.
func KeyOfPartition(topic storage.TopicUID, number int32) uint64 {
	var b [20]byte
	copy(b[:], topic[:])
	binary.LittleEndian.PutUint32(b[16:], uint32(number))
	return xxhash.Sum64(b[:])
}

// ChooseFirst returns the broker that Choose makes the primary if all are healthy, or 0 for none.
func ChooseFirst(key uint64, brokers []storage.BrokerID) (first storage.BrokerID) {
	for _, id := range brokers {
		if first == 0 || score(key, id) > score(key, first) {
			first = id
		}
	}
	return first
}

// KeyOfGroup is the key under which the voters of a Raft group are chosen.
func KeyOfGroup(group uint64) uint64 {
	var b [16]byte
	binary.LittleEndian.PutUint64(b[:], group)
	copy(b[8:], "group")
	return xxhash.Sum64(b[:])
}

// score returns the rendezvous hash of a broker for a key.
func score(key uint64, id storage.BrokerID) uint64 {
	var b [16]byte
	binary.LittleEndian.PutUint64(b[:], key)
	binary.LittleEndian.PutUint64(b[8:], uint64(id))
	return xxhash.Sum64(b[:])
}

// Shortage is the error for too few eligible brokers or domains. It wraps storage.ErrUnavailable,
// because brokers may return.
type Shortage struct {
	// Wanted is the minimum number of brokers, and Fit the number of eligible ones.
	Wanted, Fit int
	// WantedDomains and Domains are the same for the values of SpreadBy; WantedDomains is 0 where
	// none are demanded.
	SpreadBy               string
	WantedDomains, Domains int
	// The ineligible brokers, by reason.
	Absent, Draining, Skewed, Failed int
}

// Error says what is missing.
func (s *Shortage) Error() string {
	var b strings.Builder
	if s.WantedDomains > 0 && s.Domains < s.WantedDomains {
		fmt.Fprintf(&b, "placement needs %d values of attribute %q and finds %d",
			s.WantedDomains, s.SpreadBy, s.Domains)
	} else {
		fmt.Fprintf(&b, "placement needs %d brokers and finds %d", s.Wanted, s.Fit)
	}
	for _, w := range []struct {
		n    int
		what string
	}{
		{s.Absent, "absent"},
		{s.Draining, "draining"},
		{s.Skewed, "with a wrong clock"},
		{s.Failed, "with failed storage"},
	} {
		if w.n > 0 {
			fmt.Fprintf(&b, ", %d %s", w.n, w.what)
		}
	}
	return b.String()
}

// Unwrap is storage.ErrUnavailable.
func (s *Shortage) Unwrap() error { return storage.ErrUnavailable }

// Choose returns up to n brokers for the key, fewer if there are no more, the first of which is to
// be the primary. Brokers are identified by id alone, and their order does not matter. Errors:
// *Shortage, storage.ErrInvalid (n below 1, a broker twice).
func Choose(key uint64, brokers []Broker, n int, rules Rules) ([]storage.BrokerID, error) {
	minimum := max(rules.Min, 1)
	if n < minimum {
		return nil, fmt.Errorf("placement of %d brokers is below the minimum of %d: %w", n, minimum, storage.ErrInvalid)
	}
	c := chooser{rules: rules, short: Shortage{Wanted: minimum, SpreadBy: rules.SpreadBy}}
	if err := c.scoreCandidates(key, brokers); err != nil {
		return nil, err
	}
	if rules.Hard && rules.MinDomains > 1 {
		c.short.WantedDomains = rules.MinDomains
	}
	c.short.Fit = len(c.fit)
	for _, b := range c.fit {
		c.domains[b.domain] = 0
	}
	c.short.Domains = len(c.domains)
	if _, unknown := c.domains[""]; unknown {
		c.short.Domains--
	}
	if len(c.fit) < minimum {
		return nil, &c.short
	}
	c.selectBrokers(n)
	if d := c.countDomains(); d < c.short.WantedDomains {
		c.short.Domains = min(c.short.Domains, d)
		return nil, &c.short
	}
	out := make([]storage.BrokerID, len(c.chosen))
	for i, b := range c.chosen {
		out[i] = b.id
	}
	return out, nil
}

// ChooseForWrites is Choose for a new segment. It includes full brokers only if the rules cannot be
// met without them. A full broker would count as a replica without storing any record (INV-N2), and
// a failover would have to copy the whole segment into its reserve.
func ChooseForWrites(key uint64, brokers []Broker, n int, rules Rules) ([]storage.BrokerID, error) {
	withRoom := slices.DeleteFunc(slices.Clone(brokers), func(b Broker) bool { return b.Full })
	if set, err := Choose(key, withRoom, n, rules); err == nil {
		return set, nil
	}
	return Choose(key, brokers, n, rules)
}

type candidate struct {
	id      storage.BrokerID
	score   uint64
	domain  string
	kept    bool
	penalty int
}

type chooser struct {
	rules   Rules
	short   Shortage
	fit     []candidate    // the highest score first
	domains map[string]int // how many of each are chosen
	chosen  []candidate
}

// scoreCandidates scores the brokers that may be chosen and counts the others.
func (c *chooser) scoreCandidates(key uint64, brokers []Broker) error {
	c.domains = map[string]int{}
	seen := make(map[storage.BrokerID]bool, len(brokers))
	for _, b := range brokers {
		if seen[b.ID] {
			return fmt.Errorf("broker %s is given twice: %w", b.ID, storage.ErrInvalid)
		}
		seen[b.ID] = true
		switch {
		case b.Absent:
			c.short.Absent++
		case b.Failed:
			c.short.Failed++
		case b.Draining:
			c.short.Draining++
		case b.Skewed:
			c.short.Skewed++
		default:
			domain := b.ID.String()
			if c.rules.SpreadBy != "" {
				domain = b.Attributes[c.rules.SpreadBy]
			}
			c.fit = append(c.fit, candidate{
				id: b.ID, score: score(key, b.ID), domain: domain,
				kept: slices.Contains(c.rules.Keep, b.ID), penalty: b.Penalty(c.rules.Avoid),
			})
		}
	}
	slices.SortFunc(c.fit, func(a, b candidate) int {
		return cmp.Or(cmp.Compare(b.score, a.score), cmp.Compare(a.id, b.id))
	})
	return nil
}

// selectBrokers picks the current holders and then the others by ascending penalty, and sorts the
// primary first.
func (c *chooser) selectBrokers(n int) {
	c.addEligible(n, func(b candidate) bool { return b.kept })
	for penalty := range maxPenalty + 1 {
		c.addEligible(n, func(b candidate) bool { return b.penalty == penalty })
	}
	for c.countDomains() < c.short.WantedDomains && c.swapForNewDomain() { // a hard rule overrides penalties
	}
	slices.SortFunc(c.chosen, func(a, b candidate) int {
		return cmp.Or(cmp.Compare(a.penalty, b.penalty), cmp.Compare(b.score, a.score), cmp.Compare(a.id, b.id))
	})
}

// addEligible adds eligible brokers until n are chosen: always the highest score among the domains
// of which the fewest are chosen.
func (c *chooser) addEligible(n int, eligible func(candidate) bool) {
	for len(c.chosen) < n {
		best := -1
		for i, b := range c.fit {
			if !eligible(b) || c.isChosen(b.id) {
				continue
			}
			if best < 0 || c.domains[b.domain] < c.domains[c.fit[best].domain] {
				best = i
			}
		}
		if best < 0 {
			return
		}
		c.addCandidate(c.fit[best])
	}
}

// swapForNewDomain replaces a broker that shares its domain with the best broker of an unused
// domain. It replaces current holders last.
func (c *chooser) swapForNewDomain() bool {
	in := slices.IndexFunc(c.fit, func(b candidate) bool { return b.domain != "" && c.domains[b.domain] == 0 })
	if in < 0 {
		return false
	}
	out := -1
	for i, b := range c.chosen {
		// Removing the broker must not lose a domain. A broker without a domain counts toward none.
		isRedundant := c.domains[b.domain] > 1 || b.domain == ""
		// Take the last such broker, but never a current holder instead of a new broker.
		isPreferred := out < 0 || !b.kept || c.chosen[out].kept
		if isRedundant && isPreferred {
			out = i
		}
	}
	if out < 0 {
		return false
	}
	c.domains[c.chosen[out].domain]--
	c.chosen = slices.Delete(c.chosen, out, out+1)
	c.addCandidate(c.fit[in])
	return true
}

func (c *chooser) addCandidate(b candidate) {
	c.domains[b.domain]++
	c.chosen = append(c.chosen, b)
}

func (c *chooser) isChosen(id storage.BrokerID) bool {
	return slices.ContainsFunc(c.chosen, func(b candidate) bool { return b.id == id })
}

func (c *chooser) countDomains() (n int) {
	for d, k := range c.domains {
		if k > 0 && d != "" {
			n++
		}
	}
	return n
}

// CountAvailable returns how many brokers of a replica set are online with working storage, and how
// many of those are writable.
func CountAvailable(set []storage.BrokerID, brokers map[storage.BrokerID]Broker) (available, writable int) {
	for _, id := range set {
		if b, known := brokers[id]; known && b.Available() {
			available++
			if b.Writable() {
				writable++
			}
		}
	}
	return available, writable
}

// OmitIncomplete returns the replica set of a segment without the brokers that report their
// replica as incomplete. The result may share its memory with set.
func OmitIncomplete(
	id storage.SegmentID, set []storage.BrokerID, brokers map[storage.BrokerID]Broker,
) []storage.BrokerID {
	isIncomplete := func(b storage.BrokerID) bool { return brokers[b].Incomplete[id] }
	if !slices.ContainsFunc(set, isIncomplete) {
		return set
	}
	return slices.DeleteFunc(slices.Clone(set), isIncomplete)
}

// CountFull returns how many brokers of a replica set have a full disk.
func CountFull(set []storage.BrokerID, brokers map[storage.BrokerID]Broker) (n int) {
	for _, id := range set {
		if brokers[id].Full {
			n++
		}
	}
	return n
}

// ByID indexes brokers by their id.
func ByID(brokers []Broker) map[storage.BrokerID]Broker {
	out := make(map[storage.BrokerID]Broker, len(brokers))
	for _, b := range brokers {
		out[b.ID] = b
	}
	return out
}
