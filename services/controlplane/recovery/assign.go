package recovery

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// Assignment names the survivor with the most current replica of a Raft group, and has that
// replica's position. Unless the group has a quorum, that survivor recovers it.
type Assignment struct {
	GroupPosition
	Broker storage.BrokerID
}

// ErrNotCompared means that another survivor may have newer metadata, because its position was not
// given. It comes with storage.ErrInvalid or storage.ErrConflict.
var ErrNotCompared = errors.New("the survivors were not compared")

// checkPositions returns the positions to compare: given, or own if no other broker has survived.
// Two survivors that compare different positions could both recover a group, so given must be
// complete and current.
func checkPositions(own Position, given []Position, survivors []root.Broker) ([]Position, error) {
	byBroker := map[storage.BrokerID]Position{}
	for _, p := range given {
		if _, isDuplicate := byBroker[p.Broker]; isDuplicate {
			return nil, fmt.Errorf("broker %s has two positions: pass only its latest: %w",
				p.Broker, storage.ErrInvalid)
		}
		if p.Scope != own.Scope {
			return nil, fmt.Errorf("the position of broker %s is for another cluster or other lost brokers: "+
				"use the same --lost on every survivor: %w", p.Broker, storage.ErrInvalid)
		}
		byBroker[p.Broker] = p
	}
	if len(given) == 0 {
		given = []Position{own}
		byBroker[own.Broker] = own
	}
	var missing []storage.BrokerID
	for _, b := range survivors {
		if _, ok := byBroker[b.ID]; !ok && b.ID != own.Broker && b.Boot > 0 { // otherwise it never ran
			missing = append(missing, b.ID)
		}
	}
	if _, ok := byBroker[own.Broker]; !ok {
		missing = append(missing, own.Broker)
	}
	if len(missing) > 0 {
		return nil, fmt.Errorf("%w, because the positions of brokers %v are missing: run --dry-run on every survivor, "+
			"and pass all positions in --positions: %w", ErrNotCompared, missing, storage.ErrInvalid)
	}
	if !own.matches(byBroker[own.Broker]) {
		return nil, fmt.Errorf("this broker was recovered or started after its position was printed: "+
			"if the recovery is unfinished, stop all survivors and run --dry-run on each again: %w", storage.ErrConflict)
	}
	return given, nil
}

// assignGroups chooses the most current survivor for each group. The result does not depend on the
// order of the positions, so all survivors agree on it. Ties go to the survivor that is current in
// the most groups, so that one machine usually does the whole recovery.
func assignGroups(positions []Position) []Assignment {
	ranked := slices.SortedFunc(slices.Values(positions), func(a, b Position) int {
		return cmp.Compare(a.Broker, b.Broker)
	})
	positionOf := func(b storage.BrokerID) Position {
		return ranked[slices.IndexFunc(ranked, func(p Position) bool { return p.Broker == b })]
	}
	// The best root replica knows which groups exist.
	listGroups := func() []GroupPosition { return positionOf(findBest(ranked, raft.RootShard).Broker).Groups }
	current := map[storage.BrokerID]int{}
	for _, g := range listGroups() {
		best := findBest(ranked, g.Shard)
		for _, p := range ranked {
			if own, ok := p.findGroup(g.Shard); ok && own.compare(best.GroupPosition) == 0 {
				current[p.Broker]++
			}
		}
	}
	slices.SortStableFunc(ranked, func(a, b Position) int { return cmp.Compare(current[b.Broker], current[a.Broker]) })
	var out []Assignment
	for _, g := range listGroups() {
		best := findBest(ranked, g.Shard)
		// If no survivor has a replica, the source of its split may still have the topics.
		if source := findBest(ranked, g.Source).Broker; best.Entry == 0 && source != 0 {
			if _, known := positionOf(source).findGroup(g.Shard); known {
				best.Broker = source
			}
		}
		out = append(out, best)
	}
	return out
}

// findBest returns the first of the most current replicas of a group.
func findBest(positions []Position, shard uint64) (best Assignment) {
	for _, p := range positions {
		if g, ok := p.findGroup(shard); ok && (best.Broker == 0 || g.compare(best.GroupPosition) > 0) {
			best = Assignment{g, p.Broker}
		}
	}
	return best
}
