package repair

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/services/repair/heal"
	"github.com/malachilog/malachi/services/repair/upkeep"
	"github.com/malachilog/malachi/storage"
)

const (
	planInterval = 5 * time.Second
	// busyPlanInterval is the same after a look that found something to do: more of it may be waiting.
	busyPlanInterval = 500 * time.Millisecond
	// replaceAfter is how long a broker must be away before its copies are made elsewhere.
	replaceAfter = 10 * time.Minute
	// incomingTimeout is how long a broker must be away before a copy that it was to make is given to another: nothing is there yet that could come back.
	incomingTimeout = 30 * time.Second
	// maxIncoming bounds the copies that one coordinator has under way.
	maxIncoming = 16
)

// addReplicasLoop keeps the wanted number of copies of the sealed segments that this broker coordinates: it records where new ones are to be made, and takes
// back targets that will never get one.
func (s *Service) addReplicasLoop(ctx context.Context) {
	s.repeatScan(ctx, func() (busy bool) {
		brokers, under := s.deps.Brokers(), 0
		known := placement.ByID(s.deps.Brokers())
		for t, seg := range upkeep.Sealed(s.listTopics(true)) {
			for _, b := range seg.Incoming() {
				if !known[b].Degraded { // its copies may never finish, and would hold up all others
					under++
				}
			}
			cmd := s.planReplicaChange(t, seg, brokers, under)
			adds := cmd != nil && !dropsReplica(seg, cmd)
			if adds && cmd.Change == metadata.ReplicaIncoming {
				under++
			}
			busy = busy || adds
			if ctx.Err() != nil || adds && !s.updateReplicas(ctx, cmd) {
				break
			}
		}
		return busy
	})
}

// dropReplicasLoop takes copies off the record that are not wanted any more: of brokers that leave, of evicted segments, and those beyond what the policy wants.
// It is apart from addReplicasLoop because it reads the others whole before each.
func (s *Service) dropReplicasLoop(ctx context.Context) {
	s.repeatScan(ctx, func() (busy bool) {
		brokers := s.deps.Brokers()
		for t, seg := range upkeep.Sealed(s.listTopics(true)) {
			cmd := s.planReplicaChange(t, seg, brokers, 0)
			drops := cmd != nil && dropsReplica(seg, cmd) && s.verifyOtherReplicas(ctx, seg, cmd)
			busy = busy || drops
			if ctx.Err() != nil || drops && !s.updateReplicas(ctx, cmd) {
				break
			}
		}
		return busy
	})
}

// repeatScan calls look again and again: soon if it was busy.
func (s *Service) repeatScan(ctx context.Context, look func() (busy bool)) {
	next := planInterval
	for {
		if pause.For(ctx, next) != nil {
			return
		}
		if next = planInterval; look() {
			next = busyPlanInterval
		}
	}
}

// updateReplicas proposes a step. False: there was no answer, so the loop stops and looks again.
func (s *Service) updateReplicas(ctx context.Context, cmd *metadata.UpdateReplicas) bool {
	if _, err := s.deps.ControlPlane.UpdateReplicas(ctx, *cmd); err != nil && !errors.Is(err, storage.ErrConflict) {
		if ctx.Err() == nil {
			s.log.WarnContext(ctx, "replicas not changed", "segment", cmd.Segment.String(), "error", err)
		}
		return false
	}
	return ctx.Err() == nil
}

// dropsReplica reports whether a step takes a copy off the record that counts.
func dropsReplica(seg *metadata.Segment, cmd *metadata.UpdateReplicas) bool {
	return cmd.Change == metadata.ReplicaDrop && slices.Contains(seg.Replicas, cmd.Broker)
}

// planReplicaChange is the next change of a segment's copies, or nil. How many are wanted is what the policy wants now.
func (s *Service) planReplicaChange(t *metadata.Topic, seg *metadata.Segment, brokers []placement.Broker, under int) *metadata.UpdateReplicas {
	stay, leave := s.partitionReplicas(seg)
	policy := s.effectivePolicy(t, seg, len(stay))
	step := func(change metadata.ReplicaChange, b storage.BrokerID) *metadata.UpdateReplicas {
		return &metadata.UpdateReplicas{
			TopicName: t.Name, Topic: t.UID, Segment: seg.ID, ExpectVersion: uint64(seg.ReplicaVersion), Change: change, Broker: b, Wanted: policy.ReplicationFactor,
		}
	}
	for _, b := range seg.Incoming() {
		if s.shouldEvacuate(b) || s.deps.Absent(b) > incomingTimeout {
			return step(metadata.ReplicaDrop, b) // it will never come
		}
	}
	if seg.DeleteTime() != 0 { // retention removes it: nothing is made any more
		if len(leave) > 0 {
			return step(metadata.ReplicaDrop, leave[0])
		}
		return nil
	}
	wanted := seg.WantedCopies(policy.ReplicationFactor)
	choose := func(n int) []storage.BrokerID {
		set, err := placement.Choose(placement.KeyOfSegment(seg.ID), brokers, n, placement.Rules{
			SpreadBy: policy.SpreadBy, MinDomains: policy.MinDomains, Keep: slices.Concat(stay, seg.Incoming()),
		})
		if err != nil {
			return nil
		}
		return set
	}
	switch have := len(stay) + len(seg.Incoming()); {
	case have < min(wanted, have+countSpareBrokers(seg, brokers)):
		// A producer's retry waits until a thin segment has a quorum of replicas or an object.
		if urgent := seg.Thin && seg.Object == nil; under >= maxIncoming && !urgent {
			return nil
		}
		for _, b := range choose(min(wanted, have+countSpareBrokers(seg, brokers))) {
			if !slices.Contains(seg.Replicas, b) && !slices.Contains(seg.Incoming(), b) {
				return step(metadata.ReplicaIncoming, b)
			}
		}
	case have > wanted && len(seg.Incoming()) > 0:
		return step(metadata.ReplicaDrop, seg.Incoming()[len(seg.Incoming())-1]) // fewer are wanted than when it was recorded
	case len(leave) > 0 && wanted == 0 && s.deps.Absent(leave[0]) == 0:
		return nil // a holder that is there lets go by itself
	case len(leave) > 0 && len(stay) >= wanted:
		return step(metadata.ReplicaDrop, leave[0])
	case len(stay) > policy.ReplicationFactor: // of those that are too many because the segment was evicted, holders let go by themselves
		keep := choose(policy.ReplicationFactor)
		for _, b := range slices.Backward(stay) {
			if !slices.Contains(keep, b) {
				return step(metadata.ReplicaDrop, b)
			}
		}
	}
	return nil
}

// effectivePolicy is the policy by which copies of a sealed segment are made and dropped. Where the topic's does not exist, no copy is dropped for being too
// many, and no more are made than were wanted when the segment was opened.
func (s *Service) effectivePolicy(t *metadata.Topic, seg *metadata.Segment, stay int) root.Policy {
	policy, resolved := s.deps.ControlPlane.CachedPolicyOf(t)
	if !resolved {
		policy.ReplicationFactor = max(int(seg.ReplicationFactor), stay)
	}
	return policy
}

// partitionReplicas parts the brokers that hold copies of a segment into those that stay and those that leave.
func (s *Service) partitionReplicas(seg *metadata.Segment) (stay, leave []storage.BrokerID) {
	for _, b := range seg.Replicas {
		if s.shouldEvacuate(b) {
			leave = append(leave, b)
		} else {
			stay = append(stay, b)
		}
	}
	return stay, leave
}

// verifyOtherReplicas reports whether as many copies as are wanted are whole without the one that is to go. That a broker is on record as holding one says that it was
// in the set when the segment was sealed: it may have been away then, or its copy may have rotted since. So they are read. None is needed of a
// segment that was evicted to none, if this broker sees its object, and of one that lies before the start of its range.
func (s *Service) verifyOtherReplicas(ctx context.Context, seg *metadata.Segment, cmd *metadata.UpdateReplicas) bool {
	if seg.DeleteTime() != 0 {
		return true
	}
	stay, _ := s.partitionReplicas(seg)
	stay = slices.DeleteFunc(stay, func(b storage.BrokerID) bool { return b == cmd.Broker })
	wanted := seg.WantedCopies(cmd.Wanted)
	if len(stay) < wanted {
		return false
	}
	if wanted == 0 && seg.Object != nil && s.deps.CheckObject(ctx, seg) == nil {
		return true
	}
	whole, proved := heal.Recorded(seg), 0
	for _, b := range stay {
		have, err := s.verifyPrefix(ctx, b, seg.ID, whole.End)
		if err == nil && have.Found && have.Recorded == whole {
			proved++
		}
	}
	if proved < max(wanted, 1) {
		s.log.DebugContext(ctx, "a copy that is not wanted stays: too few others are proved", "segment", seg.ID.String(), "proved", proved, "wanted", wanted)
		return false
	}
	return true
}

// countSpareBrokers counts brokers that could take a copy and have none.
func countSpareBrokers(seg *metadata.Segment, brokers []placement.Broker) (n int) {
	for _, b := range brokers {
		if b.Fit() && !b.Degraded && !slices.Contains(seg.Replicas, b.ID) && !slices.Contains(seg.Incoming(), b.ID) {
			n++
		}
	}
	return n
}

// shouldEvacuate reports whether a broker's copies are to be made elsewhere: it is being decommissioned, was removed, or has been away, or its storage has failed, for
// long.
func (s *Service) shouldEvacuate(b storage.BrokerID) bool {
	st := s.deps.ControlPlane.CachedState()
	rec, _ := st.Broker(b) // a miss may be a broker that has just joined
	return st.WasRemoved(b) || rec.State == root.BrokerDecommissioning || s.deps.Absent(b) > replaceAfter || s.deps.Coordinator.StorageFailedFor(b) > replaceAfter
}

// UnderReplication sums up what has fewer copies than wanted. Copies on brokers that are away, or whose storage has failed, do not count.
type UnderReplication struct {
	Segments int   // sealed ones
	Missing  int64 // bytes of all copies that are missing
	// Incoming are the copies that are being made, and IncomingBytes their bytes.
	Incoming      int
	IncomingBytes int64
	Open          int // open segments: they are rolled, not copied
}

// CountUnderReplicated is that of all topics, or only of those that this broker coordinates.
func (s *Service) CountUnderReplicated(ledOnly bool) (sum UnderReplication) {
	brokers := placement.ByID(s.deps.Brokers())
	for t, seg := range upkeep.Sealed(s.listTopics(ledOnly)) {
		_, size, _ := seg.Remaining()
		there, _ := placement.CountAvailable(seg.Replicas, brokers)
		if short := seg.WantedCopies(s.effectivePolicy(t, seg, 0).ReplicationFactor) - there; short > 0 && seg.DeleteTime() == 0 {
			sum.Segments++
			sum.Missing += int64(short) * int64(size)
		}
		sum.Incoming += len(seg.Incoming())
		sum.IncomingBytes += int64(len(seg.Incoming())) * int64(size)
	}
	for t := range s.listTopics(ledOnly) {
		for _, r := range t.Owners() {
			if r.Open == nil {
				continue
			}
			there, _ := placement.CountAvailable(r.Open.Replicas, brokers)
			if policy, err := s.deps.Coordinator.NextPolicy(r); err == nil && there < policy.ReplicationFactor {
				sum.Open++
			}
		}
	}
	return sum
}
