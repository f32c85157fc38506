package health

import (
	"cmp"
	"encoding/binary"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/malachilog/malachi/storage"
)

// fanOut is how many peers a round probes in turn. A sweep is the rounds that cover all peers, and
// so test every link. A round also probes up to fanOut suspects.
const fanOut = 16

// peer is what a monitor knows of another broker.
type peer struct {
	id storage.BrokerID
	// round is that of its last probe, or 0. The probe has returned report, and may have failed.
	round  int
	report Report
	failed bool
	// isAccused means that a response of the last round has relayed a stall of its disk.
	isAccused bool
}

// isSuspect reports whether the peer's disk may be about to count as hung. Only a sixth of 100
// brokers probe it in one round, but nearly all of them probe one of those in the next.
func (p *peer) isSuspect() bool { return (p.isAccused || p.report.DiskStalled) && !p.report.DiskHung }

// countSweepRounds returns the number of rounds in a sweep.
func countSweepRounds(peers int) int { return max(1, (peers+fanOut-1)/fanOut) }

// orderPeers returns the brokers in an order that is different for each monitor, so that their
// rounds overlap evenly. It keeps what is known of them.
func orderPeers(self storage.BrokerID, ids []storage.BrokerID, known []*peer) []*peer {
	byID := make(map[storage.BrokerID]*peer, len(known))
	for _, p := range known {
		byID[p.id] = p
	}
	peers := make([]*peer, len(ids))
	for i, id := range ids {
		peers[i] = cmp.Or(byID[id], &peer{id: id})
	}
	slices.SortFunc(peers, func(a, b *peer) int {
		return cmp.Compare(hashLink(self, a.id), hashLink(self, b.id))
	})
	return peers
}

func hashLink(from, to storage.BrokerID) uint64 {
	var b [16]byte
	binary.LittleEndian.PutUint64(b[:], uint64(from))
	binary.LittleEndian.PutUint64(b[8:], uint64(to))
	return xxhash.Sum64(b[:])
}

// chooseTargets returns the peers that have waited longest for a probe, and the suspects.
func chooseTargets(peers []*peer) []*peer {
	waiting := slices.Clone(peers)
	slices.SortStableFunc(waiting, func(a, b *peer) int { return cmp.Compare(a.round, b.round) })
	var targets []*peer
	for i, p := range waiting {
		if i < fanOut || (p.isSuspect() && len(targets) < 2*fanOut) {
			targets = append(targets, p)
		}
	}
	return targets
}
