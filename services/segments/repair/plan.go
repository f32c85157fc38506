package repair

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/segments/repair/healing"
	"github.com/malachilog/malachi/services/segments/repair/upkeep"
	"github.com/malachilog/malachi/storage"
)

const (
	planInterval = 5 * time.Second
	// minPlanInterval applies to adding replicas while scans are cheap. A producer's retry waits
	// for the repair of a thin segment.
	minPlanInterval = time.Second
	// busyPlanInterval applies after a scan that found work.
	busyPlanInterval = 500 * time.Millisecond
	// incomingTimeout is how long a broker must be offline before a replica that it has not built
	// yet is assigned to another. It is short because there is no data to wait for.
	incomingTimeout = 30 * time.Second
	// retryWindow is how long after a seal producers may still wait for a thin segment.
	retryWindow = time.Hour
	// maxIncoming limits the bytes of the replicas being built per coordinator. It allows
	// maxLargeIncoming replicas of any size, and at most maxSmallIncoming.
	maxIncoming      = 256 << 20
	maxLargeIncoming = 16
	maxSmallIncoming = 1024
)

// brokerMap holds the registered brokers with their current health.
type brokerMap = map[storage.BrokerID]placement.Broker

func (s *Service) brokersByID() brokerMap { return placement.ByID(s.deps.Brokers()) }

// listSealedByRisk iterates over the sealed segments of topics, those without an object first.
func listSealedByRisk(topics iter.Seq[*metadata.Topic]) iter.Seq2[*metadata.Topic, *metadata.Segment] {
	return func(yield func(*metadata.Topic, *metadata.Segment) bool) {
		for _, uploaded := range []bool{false, true} {
			for t, seg := range upkeep.Sealed(topics) {
				if (seg.Object != nil) == uploaded && !yield(t, seg) {
					return
				}
			}
		}
	}
}

// addReplicas assigns new replicas to sealed segments that could be more redundant, and cancels
// assignments that will not complete. It reports whether it found work.
func (s *Service) addReplicas(ctx context.Context, topics iter.Seq[*metadata.Topic]) (busy bool) {
	brokers, incomingBytes := s.brokersByID(), uint64(0)
	admit, stop := context.WithCancel(ctx)
	defer stop()
	pool := upkeep.NewPool() // concurrent commands share a Raft round
	defer pool.Wait()
	for t, seg := range listSealedByRisk(topics) {
		for _, b := range seg.Incoming() {
			if !brokers[b].Degraded { // its replicas may never complete, and would block all others
				incomingBytes += weighIncoming(seg)
			}
		}
		cmd := s.tryPlan(ctx, t, seg, brokers, incomingBytes)
		if cmd == nil || dropsReplica(seg, cmd) {
			continue
		}
		if r := s.planRelease(t, seg, cmd, brokers); r.waits || (r.evicts && !s.unreleased.Load().has(seg.ID)) {
			continue
		}
		busy = true
		if cmd.Change == metadata.ReplicaIncoming {
			incomingBytes += weighIncoming(seg)
		}
		if !pool.Start(admit, 0, func() { s.updateReplicas(ctx, cmd, stop) }) {
			break
		}
	}
	return busy
}

// weighIncoming returns what a replica that is being built counts toward maxIncoming.
func weighIncoming(seg *metadata.Segment) uint64 {
	return min(max(upkeep.SizeOf(seg), maxIncoming/maxSmallIncoming), maxIncoming/maxLargeIncoming)
}

// dropReplicas removes unneeded replicas from the metadata: those on departing brokers, of evicted
// segments, or above the replication factor. It is a separate scan because it first checks objects,
// and reads other replicas in full. It reports whether it found work.
func (s *Service) dropReplicas(ctx context.Context, topics iter.Seq[*metadata.Topic]) bool {
	var busy atomic.Bool
	unreleased := new(segmentSet)
	brokers, refresh := s.brokersByID(), s.newPolicyRefresher(ctx)
	admit, stop := context.WithCancel(ctx)
	defer stop()
	pool := upkeep.NewPool()
	for t, seg := range listSealedByRisk(topics) {
		cmd := s.tryPlan(ctx, t, seg, brokers, 0)
		if cmd != nil && dropsReplica(seg, cmd) {
			// The cache may have missed a raise of the replication factor, or the binding of the
			// topic to another policy. The drop is planned again after both are read (INV-C15).
			current, err := refresh(t)
			if err != nil {
				continue
			}
			cmd = s.tryPlan(ctx, current, seg, brokers, 0)
		}
		if cmd == nil {
			continue
		}
		// A failing bucket is asked about no more segments than can be copied at once.
		if r := s.planRelease(t, seg, cmd, brokers); r.evicts && unreleased.count() < maxSmallIncoming {
			pool.Start(admit, 0, func() {
				if err := s.releaseReplicas(ctx, seg, cmd, r); err != nil {
					s.log.DebugContext(ctx, "copying an uploaded segment, because it could not be evicted",
						"segment", seg.ID.String(), "error", err)
					unreleased.add(seg.ID)
					return
				}
				busy.Store(true)
			})
		}
		if admit.Err() != nil || (dropsReplica(seg, cmd) && !pool.Start(admit, upkeep.SizeOf(seg), func() {
			if s.verifyOtherReplicas(ctx, seg, cmd) {
				busy.Store(true)
				s.updateReplicas(ctx, cmd, stop)
			}
		})) {
			break
		}
	}
	pool.Wait()
	s.unreleased.Store(unreleased)
	return busy.Load()
}

// newPolicyRefresher returns a function that brings the cached policy of a topic up to date, and
// returns the topic from the cache. It serves one scan: it makes at most one linearizable read of
// the policies and one of each topic, and does not repeat a read that has failed.
func (s *Service) newPolicyRefresher(ctx context.Context) func(*metadata.Topic) (*metadata.Topic, error) {
	cp, results := s.deps.ControlPlane, map[storage.TopicUID]error{}
	readState := sync.OnceValues(func() (*root.State, error) { return cp.ReadState(ctx) })
	return func(t *metadata.Topic) (*metadata.Topic, error) {
		err, wasRead := results[t.UID]
		if !wasRead {
			if _, err = readState(); err == nil {
				_, err = controlplane.Reread(ctx, cp, t)
			}
			results[t.UID] = err
			if err != nil {
				s.log.DebugContext(ctx, "keeping surplus replicas: the policy could not be confirmed",
					"topic", t.Name, "error", err)
			}
		}
		if err != nil {
			return nil, err
		}
		if now, ok := cp.CachedTopicByUID(t.UID); ok && now.IsDraining() {
			return now, nil
		}
		return cp.CachedActiveTopic(t.UID)
	}
}

// repeatScan calls scan with the unsettled topics until ctx is done: every interval, up to
// planInterval if it is slow, and sooner after it found work.
func (s *Service) repeatScan(
	ctx context.Context, interval time.Duration, scan func(context.Context, iter.Seq[*metadata.Topic]) (busy bool),
) {
	queue := workqueue.NewQueue(s.deps.ControlPlane.Watch(), 0)
	defer queue.Close()
	for next := interval; pause.For(ctx, next) == nil; {
		began := time.Now()
		if scan(ctx, s.listCached(s.takeUnsettled(ctx, queue))) { // even with none, which resets unreleased
			next = busyPlanInterval
		} else {
			next = pause.ScanInterval(time.Since(began), interval, planInterval)
		}
	}
}

// tryPlan is planReplicaChange, but plans no change for a topic that causes a panic.
func (s *Service) tryPlan(
	ctx context.Context, t *metadata.Topic, seg *metadata.Segment, brokers map[storage.BrokerID]placement.Broker,
	incoming uint64,
) (cmd *metadata.UpdateReplicas) {
	jobs.Try(ctx, jobs.Topic(t.UID), func() { cmd = s.planReplicaChange(t, seg, brokers, incoming) })
	return cmd
}

// takeUnsettled returns the topics that this broker coordinates and whose replica sets may have to
// change. They stay in the queue, so a scan that ends early loses none.
func (s *Service) takeUnsettled(ctx context.Context, queue *workqueue.Queue) (out []storage.TopicUID) {
	cp, brokers := s.deps.ControlPlane, s.brokersByID()
	// Free space changes all the time, so it must not cause a scan of all topics. Ignoring it also
	// keeps a segment unsettled while it waits for room.
	for id, b := range brokers {
		b.Disk = nil
		brokers[id] = b
	}
	changes := queue.Take([]any{workqueue.ReadConditions(cp), brokers})
	for t, seg := range upkeep.Sealed(workqueue.TopicsWithDrains(changes, cp, s.listTopics(true))) {
		if (len(out) > 0 && out[len(out)-1] == t.UID) || !s.isCoordinatorOf(t.UID) {
			continue
		}
		// The plan for an incoming replica or an urgent segment also depends on the time.
		isUnsettled := true
		jobs.Try(ctx, jobs.Topic(t.UID), func() {
			isUnsettled = len(seg.Incoming()) > 0 || isUrgent(seg) || s.planReplicaChange(t, seg, brokers, 0) != nil
		})
		if isUnsettled {
			out = append(out, t.UID)
			queue.Schedule(t.UID, workqueue.Again)
		}
	}
	return out
}

// listCached iterates over the current state of topics.
func (s *Service) listCached(uids []storage.TopicUID) iter.Seq[*metadata.Topic] {
	return workqueue.TopicsWithDrains(watch.Changes{Topics: uids}, s.deps.ControlPlane, nil)
}

// isUrgent reports whether a producer's retry may be waiting for a segment. It waits until a thin
// one has an object or a quorum of healthy replicas.
func isUrgent(seg *metadata.Segment) bool {
	return seg.BelowQuorum && seg.Object == nil && isRecent(seg)
}

// updateReplicas proposes a change. It calls stop if the scan should start over.
func (s *Service) updateReplicas(ctx context.Context, cmd *metadata.UpdateReplicas, stop func()) {
	if _, err := s.deps.ControlPlane.UpdateReplicas(ctx, *cmd); err != nil && !errors.Is(err, storage.ErrConflict) {
		if ctx.Err() == nil {
			s.log.WarnContext(ctx, "failed to update the replica set", "segment", cmd.Segment.String(), "error", err)
		}
		stop()
	}
}

// dropsReplica reports whether a change removes a confirmed replica, as opposed to an incoming one.
func dropsReplica(seg *metadata.Segment, cmd *metadata.UpdateReplicas) bool {
	return cmd.Change == metadata.ReplicaDrop && slices.Contains(seg.Replicas, cmd.Broker)
}

// planReplicaChange returns the next change that brings a segment's replicas in line with the
// current policy, or nil. incomingBytes is what the replicas that are being built count toward
// maxIncoming.
//
// It plans from the cache. The command names the version of the replica set, and fails if the set
// has changed. That version does not cover the policy, so the replication factor can be stale.
//
// A planned drop of a confirmed replica is therefore proposed only if it is planned again after a
// linearizable read of the policy (INV-C15), and if verifyOtherReplicas agrees (INV-R1). The caller
// can also replace a planned rebuild by a drop, which is justified by the segment's verified object
// and not by the policy: see decideRelease.
func (s *Service) planReplicaChange(
	t *metadata.Topic, seg *metadata.Segment, brokers brokerMap, incomingBytes uint64,
) *metadata.UpdateReplicas {
	if t.IsDraining() {
		brokers = markShortAsFull(brokers, seg)
	}
	stay, leave := s.partitionReplicas(seg, brokers)
	policy := s.effectivePolicy(t, seg, len(stay))
	step := func(change metadata.ReplicaChange, b storage.BrokerID) *metadata.UpdateReplicas {
		return &metadata.UpdateReplicas{
			TopicName:     t.Name,
			Topic:         t.UID,
			Segment:       seg.ID,
			ExpectVersion: uint64(seg.ReplicaVersion),
			Change:        change,
			Broker:        b,
			Wanted:        policy.ReplicationFactor,
		}
	}
	// Cancel an incoming replica that will not complete, or is no longer needed. It does not count
	// as a replica yet, so that loses nothing.
	for _, b := range seg.Incoming() {
		// HasRoom does not apply here, because a copy in progress has taken its space already. A
		// broker that lacks the room withdraws by itself.
		isStuck := brokers[b].Full || s.deps.Absent(b) > incomingTimeout
		if isStuck || s.shouldEvacuate(b, brokers) || seg.DeleteTime() != 0 {
			return step(metadata.ReplicaDrop, b)
		}
	}
	if seg.DeleteTime() != 0 { // expired, so add no replicas
		if len(leave) > 0 {
			return step(metadata.ReplicaDrop, leave[0])
		}
		return nil
	}
	urgent := isUrgent(seg)
	wanted := countTargetReplicas(seg, policy, stay, brokers, urgent)
	choose := func(n int) []storage.BrokerID {
		keep := slices.Concat(stay, seg.Incoming())
		isCandidate := func(b placement.Broker) bool { return slices.Contains(keep, b.ID) || isSpare(seg, b) }
		set, err := placement.Choose(
			placement.KeyOfSegment(seg.ID),
			slices.Collect(placement.Where(brokers, isCandidate)),
			n,
			placement.Rules{SpreadBy: policy.SpreadBy, MinDomains: policy.MinDomains, Keep: keep},
		)
		if err != nil {
			return nil
		}
		return set
	}
	// The order of the cases adds a replacement before it drops the replica that is replaced.
	switch have := len(stay) + len(seg.Incoming()); {
	case have < wanted && countSpareBrokers(seg, brokers) > 0:
		// There are too few replicas. An urgent segment is exempt from the limit, because producers
		// wait for it.
		if incomingBytes >= maxIncoming && !urgent {
			return nil
		}
		for _, b := range choose(min(wanted, have+countSpareBrokers(seg, brokers))) {
			if !isAssigned(seg, b) {
				return step(metadata.ReplicaIncoming, b)
			}
		}
	case have > wanted && len(seg.Incoming()) > 0:
		// More replicas are being built than are needed. One extra replica may complete if it
		// improves the spread: once it is confirmed, the case for a surplus drops another.
		incoming := placement.Select(seg.Incoming(), brokers, placement.Broker.Writable)
		if _, ok := improveSpread(seg, policy, stay, brokers, slices.Values(incoming)); ok && have == wanted+1 {
			return nil
		}
		return step(metadata.ReplicaDrop, seg.Incoming()[len(seg.Incoming())-1])
	case len(leave) > 0 && wanted == 0 && s.deps.Absent(leave[0]) == 0:
		// The segment is evicted, and an online broker evicts its own replica.
		return nil
	case len(leave) > 0 && len(stay) >= wanted:
		// Enough confirmed replicas stay. Incoming replicas do not count here.
		return step(metadata.ReplicaDrop, leave[0])
	case len(stay) > cmp.Or(wanted, policy.ReplicationFactor):
		// There is a surplus. If the segment is evicted, the replicas up to the replication factor
		// are left to the brokers that hold them.
		keep := choose(cmp.Or(min(wanted, policy.ReplicationFactor), policy.ReplicationFactor))
		for _, b := range slices.Backward(stay) {
			if !slices.Contains(keep, b) {
				return step(metadata.ReplicaDrop, b)
			}
		}
	case have == wanted && incomingBytes < maxIncoming:
		// The number is right, but another broker may spread the replicas over more failure
		// domains.
		spare := placement.Where(brokers, func(b placement.Broker) bool { return b.Stable() && isSpare(seg, b) })
		if b, ok := improveSpread(seg, policy, stay, brokers, spare); ok {
			return step(metadata.ReplicaIncoming, b)
		}
	}
	return nil
}

// countTargetReplicas returns how many replicas a segment should have, including incoming ones.
// That can exceed the replication factor while some of them are on unhealthy brokers.
func countTargetReplicas(
	seg *metadata.Segment, policy root.Policy, stay []storage.BrokerID, brokers brokerMap, urgent bool,
) int {
	wanted := seg.WantedReplicas(policy.ReplicationFactor)
	quorum := min(wanted, int(seg.Quorum))
	// A degraded broker may never finish its replica. Another broker builds one too, and the slower
	// of the two is dropped.
	if len(stay) < wanted {
		wanted += len(placement.Select(seg.Incoming(), brokers, func(b placement.Broker) bool { return b.Degraded }))
	}
	// A producer's retry waits for a quorum of healthy replicas, so unhealthy ones do not count.
	if urgent {
		wanted = max(wanted, quorum+countUnhealthy(slices.Concat(stay, seg.Incoming()), brokers))
	}
	return wanted
}

// improveSpread returns a spare broker that would spread a complete replica set over more failure
// domains. An uploaded segment never moves for that, because its object survives the loss of any.
func improveSpread(
	seg *metadata.Segment, policy root.Policy, stay []storage.BrokerID, brokers brokerMap,
	spare iter.Seq[placement.Broker],
) (storage.BrokerID, bool) {
	if !redundancy.DependsOnReplicas(seg) {
		return 0, false
	}
	holders := placement.Select(stay, brokers, placement.Broker.Available)
	if len(holders) != policy.ReplicationFactor || len(holders) != len(stay) {
		return 0, false // an offline holder either returns or becomes overdue
	}
	return policy.Goal().Improve(placement.KeyOfSegment(seg.ID), holders, spare)
}

// effectivePolicy returns the policy for a sealed segment. If the topic's policy does not exist, no
// surplus replica is dropped, and the segment's original replication factor applies.
func (s *Service) effectivePolicy(t *metadata.Topic, seg *metadata.Segment, stay int) root.Policy {
	policy, resolved := s.deps.ControlPlane.CachedPolicyOf(t)
	if !resolved {
		policy.ReplicationFactor = max(int(seg.ReplicationFactor), stay)
	}
	return policy
}

// partitionReplicas divides the replicas of a segment into those that stay and those to evacuate.
// A stale report of an incomplete replica only moves it, because a drop verifies the others first.
func (s *Service) partitionReplicas(seg *metadata.Segment, brokers brokerMap) (stay, leave []storage.BrokerID) {
	for _, b := range seg.Replicas {
		if s.shouldEvacuate(b, brokers) || brokers[b].Incomplete[seg.ID] {
			leave = append(leave, b)
		} else {
			stay = append(stay, b)
		}
	}
	return stay, leave
}

// verifyOtherReplicas reports whether enough intact replicas remain after a drop. It reads them,
// because a listed broker may have been offline at the seal, or its replica may have become
// corrupt. If this broker can verify the object, one replica is enough, and an evicted segment
// needs none. Neither does an expired one. It trusts cmd.Wanted, as the state machine does, so the
// caller must have confirmed the policy.
func (s *Service) verifyOtherReplicas(ctx context.Context, seg *metadata.Segment, cmd *metadata.UpdateReplicas) bool {
	if seg.DeleteTime() != 0 {
		return true
	}
	stay, _ := s.partitionReplicas(seg, s.brokersByID())
	stay = slices.DeleteFunc(stay, func(b storage.BrokerID) bool { return b == cmd.Broker })
	wanted := seg.WantedReplicas(cmd.Wanted)
	if len(stay) < wanted {
		return false
	}
	// Even an evicted segment needs one intact replica, unless its object is verified.
	needed := max(wanted, 1)
	if seg.Object != nil && !seg.Outdated() && s.deps.CheckObject(ctx, seg) == nil {
		needed = min(wanted, 1)
	}
	recorded, proved := healing.Recorded(seg), 0
	// The newest replica comes first: it was just written, so it is probably in the page cache.
	for _, b := range slices.Backward(stay) {
		if proved == needed {
			break
		}
		prefix, err := s.verifyPrefix(ctx, b, seg.ID, recorded.End)
		if err == nil && prefix.Found && prefix.Recorded == recorded {
			proved++
		}
	}
	if proved < needed {
		s.log.DebugContext(ctx, "keeping a surplus replica: too few others are verified",
			"segment", seg.ID.String(), "proved", proved, "needed", needed)
		return false
	}
	return true
}

// countUnhealthy counts the brokers of set that are offline, failed, degraded or full.
func countUnhealthy(set []storage.BrokerID, brokers brokerMap) (n int) {
	for _, b := range brokers {
		if !b.Writable() && slices.Contains(set, b.ID) {
			n++
		}
	}
	return n
}

// isAssigned reports whether a broker has a confirmed or incoming replica of a segment.
func isAssigned(seg *metadata.Segment, b storage.BrokerID) bool {
	return slices.Contains(seg.Replicas, b) || slices.Contains(seg.Incoming(), b)
}

// isSpare reports whether a broker can take a new replica of a segment.
func isSpare(seg *metadata.Segment, b placement.Broker) bool {
	return b.Fit() && !b.Degraded && !isAssigned(seg, b.ID) && b.HasRoom(upkeep.SizeOf(seg), isUrgent(seg))
}

func countSpareBrokers(seg *metadata.Segment, brokers brokerMap) (n int) {
	for _, b := range brokers {
		if isSpare(seg, b) {
			n++
		}
	}
	return n
}

// shouldEvacuate reports whether a broker's replicas must be rebuilt elsewhere: it is
// decommissioning or removed, or overdue.
func (s *Service) shouldEvacuate(b storage.BrokerID, brokers brokerMap) bool {
	st := s.deps.ControlPlane.CachedState()
	rec, _ := st.Broker(b) // a miss may be a broker that has just joined
	return st.WasRemoved(b) || rec.State == root.BrokerDecommissioning || brokers[b].Overdue
}

// UnderReplication summarizes the under-replicated segments. Replicas on offline brokers or failed
// storage count as missing, and so do those that a broker has no room to complete.
type UnderReplication struct {
	Segments int   // sealed ones
	Missing  int64 // total bytes of the missing replicas
	// Incoming and IncomingBytes count the replicas that are being built.
	Incoming      int
	IncomingBytes int64
	Open          int // open segments: they are rolled, not copied
}

// CountBytesToCopy estimates what repairs and decommissions have yet to copy in the whole cluster.
func (s *Service) CountBytesToCopy() (bytes uint64) {
	brokers := s.brokersByID()
	for t, seg := range upkeep.Sealed(s.listTopics(false)) {
		if seg.DeleteTime() != 0 {
			continue
		}
		stay, _ := s.partitionReplicas(seg, brokers)
		factor, copies := s.effectivePolicy(t, seg, 0).ReplicationFactor, len(seg.Incoming())
		wanted := seg.WantedReplicas(factor)
		if len(stay) < wanted && copies == 0 && !s.unreleased.Load().has(seg.ID) {
			if r := decideRelease(s.describeRebuild(t, seg, factor, brokers)); r.evicts {
				wanted = r.keep
			}
		}
		if missing := wanted - len(stay); missing > copies {
			copies = min(missing, copies+countSpareBrokers(seg, brokers))
		}
		bytes += uint64(copies) * upkeep.SizeOf(seg)
	}
	return bytes
}

// CountUnderReplicated summarizes all topics, or with ledOnly those that this broker coordinates.
func (s *Service) CountUnderReplicated(ledOnly bool) (sum UnderReplication) {
	brokers := s.brokersByID()
	for t, seg := range upkeep.Sealed(s.listTopics(ledOnly)) {
		_, size, _ := seg.Remaining()
		available, _ := placement.CountAvailable(placement.OmitIncomplete(seg.ID, seg.Replicas, brokers), brokers)
		if short := seg.WantedReplicas(s.effectivePolicy(t, seg, 0).ReplicationFactor) - available; short > 0 &&
			seg.DeleteTime() == 0 {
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
			available, _ := placement.CountAvailable(
				placement.OmitIncomplete(r.Open.ID, r.Open.Replicas, brokers), brokers)
			if policy, err := s.deps.Coordinator.NextPolicy(r); err == nil && available < policy.ReplicationFactor {
				sum.Open++
			}
		}
	}
	return sum
}
