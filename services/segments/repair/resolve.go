package repair

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/segments/repair/healing"
	"github.com/malachilog/malachi/services/segments/repair/upkeep"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

const (
	resolveTimeout = 10 * time.Minute // one Resolve call, which reads whole replicas
	verifyTimeout  = time.Minute      // reading one replica
	pingTimeout    = time.Second
)

// Resolution describes the replicas of a segment and the result of a Resolve call.
type Resolution struct {
	Replicas []ReplicaState
	// CanLoseFrom, if set, is the first unrecoverable offset of a sealed segment. An operator
	// passes it to accept the loss.
	CanLoseFrom *storage.Offset
	// Advice is the recommended action, as text.
	Advice string
}

// ReplicaState is the state of one replica.
type ReplicaState struct {
	Broker  storage.BrokerID
	Reached bool
	// VerifiedEnd is the end of the valid prefix. It is set only for sealed segments.
	VerifiedEnd *storage.End
	Intact      bool // the replica matches the metadata
	Fault       string
}

// Resolve accepts data loss on an operator's request. For a sealed segment, it marks exactly the
// unrecoverable batches as lost; the first must start at lostFrom. For an open segment, giveUp
// discards what only decommissioned or removed brokers held. With neither argument it only reports.
// An offline broker is always assumed to still have its replica (INV-R5).
//
// Errors: storage.ErrConflict with the obstacle, ErrInvalid, ErrUnknownSegment, ErrTopicNotFound,
// ErrUnavailable.
func (s *Service) Resolve(
	ctx context.Context, id storage.SegmentID, lostFrom *storage.Offset, giveUp bool,
) (Resolution, error) {
	b, ok := s.deps.ControlPlane.CoordinatorOf(id.Range.Topic)
	if !ok {
		return Resolution{}, fmt.Errorf("resolve %s: the topic's metadata has no leader: %w",
			id, storage.ErrUnavailable)
	}
	if b == s.cfg.Self {
		return s.resolveLocally(ctx, id, lostFrom, giveUp)
	}
	client, err := s.deps.Peers.Client(b)
	if err != nil {
		return Resolution{}, err
	}
	req := &intrav1.ResolveRequest{Segment: rpc.SegmentKey(id), GiveUp: giveUp}
	if lostFrom != nil {
		n := uint64(*lostFrom)
		req.LostFrom = &n
	}
	res, err := intrav1connect.NewCoordinatorServiceClient(client).Resolve(ctx, req)
	if err != nil {
		return Resolution{}, rpc.PeerCallError(ctx, b, err)
	}
	return fromResolveResponse(res), nil
}

func (s *Service) resolveLocally(
	ctx context.Context, id storage.SegmentID, lostFrom *storage.Offset, giveUp bool,
) (Resolution, error) {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	// Declaring a loss is final, so it must not rest on a stale cache (INV-C15). The two
	// linearizable reads bring the cache up to date, and the topic is then looked up again.
	t, err := s.deps.ControlPlane.CachedActiveTopic(id.Range.Topic)
	if err == nil {
		_, err = s.deps.ControlPlane.ReadTopic(ctx, t.Name)
	}
	if err == nil {
		_, err = s.deps.ControlPlane.ReadState(ctx) // a broker that the cache lacks would count as removed
	}
	if err == nil {
		t, err = s.deps.ControlPlane.CachedActiveTopic(id.Range.Topic)
	}
	if err != nil {
		return Resolution{}, fmt.Errorf("resolve %s: %w", id, err)
	}
	seg := t.SegmentOrCompacted(id)
	if t.FoldedAt(id) != nil {
		if seg, err = s.deps.FindFolded(ctx, t, id); err != nil {
			return Resolution{}, fmt.Errorf("resolve %s: %w", id, err)
		}
	}
	switch {
	case seg == nil:
		return Resolution{}, fmt.Errorf("resolve %s: %w", id, storage.ErrUnknownSegment)
	case seg.State == metadata.SegmentOpen && lostFrom != nil:
		return Resolution{}, fmt.Errorf("resolve %s: the segment is open: use --give-up instead of --lost-from: %w",
			id, storage.ErrInvalid)
	case seg.State != metadata.SegmentOpen && giveUp:
		return Resolution{}, fmt.Errorf("resolve %s: the segment is %s: use --lost-from instead of --give-up: %w",
			id, seg.State, storage.ErrInvalid)
	case seg.State == metadata.SegmentOpen:
		return s.resolveOpen(ctx, seg, giveUp)
	}
	return s.resolveSealed(ctx, t, seg, lostFrom)
}

func (s *Service) resolveSealed(
	ctx context.Context, t *metadata.Topic, seg *metadata.Segment, lostFrom *storage.Offset,
) (Resolution, error) {
	if !seg.HasData() {
		return Resolution{Advice: "nothing is lost: the segment has no data"}, nil
	}
	h := s.inspectReplicas(ctx, seg)
	out := h.buildResolution(seg)
	if out.CanLoseFrom != nil {
		out.Advice = adviseStartFirst(s.listLeaving(out.Replicas), out.Advice)
	}
	if lostFrom == nil {
		return out, nil
	}
	switch {
	case out.CanLoseFrom == nil:
		return out, fmt.Errorf("resolve %s: %s: %w", seg.ID, out.Advice, storage.ErrConflict)
	case *out.CanLoseFrom != *lostFrom:
		return out, fmt.Errorf("resolve %s: %s: %w", seg.ID, out.Advice, storage.ErrInvalid)
	}
	nonce, err := s.deps.ControlPlane.NewNonce()
	if err != nil {
		return out, err
	}
	cmd := metadata.ResolveSegment{
		TopicName:     t.Name,
		Topic:         t.UID,
		Segment:       seg.ID,
		ExpectVersion: uint64(seg.ReplicaVersion),
		Nonce:         nonce,
		LostFrom:      h.recoverable.End.Next(),
		Regions:       h.recoverable.Lost,
	}
	if h.recoverable.End > storage.EndBefore(seg.Base) {
		cmd.DataBytes, cmd.Digest = uint64(h.recoverable.Bytes), h.recoverable.Digest
	}
	if t.FoldedAt(seg.ID) != nil { // only now, or it would be folded again during the inspection
		if _, err := s.deps.Unfold(ctx, t, seg.ID, 1); err != nil {
			return out, err
		}
	}
	if _, err := s.deps.ControlPlane.ResolveSegment(ctx, cmd); err != nil {
		return out, err
	}
	s.log.WarnContext(ctx, "operator accepted data loss",
		"topic", t.Name, "segment", seg.ID.String(), "lost_from", uint64(*lostFrom), "recorded_end", uint64(seg.End))
	if slices.Contains(seg.Replicas, s.cfg.Self) {
		s.Upkeep.Damaged(seg.ID)
	}
	out.CanLoseFrom = nil
	out.Advice = "the loss is recorded; replicas will be rebuilt from the remaining data, and consumers will see a gap"
	return out, nil
}

// inspectReplicas verifies every replica of a sealed segment. If none is intact, it checks what
// they and the object hold in combination.
func (s *Service) inspectReplicas(ctx context.Context, seg *metadata.Segment) (h inventory) {
	for _, b := range slices.Concat(seg.Replicas, seg.Incoming()) {
		prefix, err := s.verifyPrefix(ctx, b, seg.ID, healing.Recorded(seg).End)
		if err != nil {
			prefix = wire.Prefix{Fault: err.Error()}
			if !s.isDecommissioned(b) {
				h.offline = append(h.offline, b)
			}
		}
		h.copies = append(h.copies, replicaState{b, err == nil, prefix})
	}
	if len(h.listIntact(seg)) > 0 {
		return h
	}
	h.recoverable, h.err = s.deps.Healer.Assemble(ctx, seg)
	for _, b := range h.recoverable.Unreachable {
		if !s.isDecommissioned(b) && !slices.Contains(h.offline, b) {
			h.offline = append(h.offline, b)
		}
	}
	return h
}

func (s *Service) verifyPrefix(
	ctx context.Context, b storage.BrokerID, id storage.SegmentID, limit storage.End,
) (wire.Prefix, error) {
	w, err := s.replicaClient(b)
	if err != nil {
		return wire.Prefix{}, err
	}
	ctx, cancel := context.WithTimeout(ctx, verifyTimeout)
	defer cancel()
	return w.Prefix(ctx, id, limit)
}

// isDecommissioned reports whether a broker is decommissioning or removed.
func (s *Service) isDecommissioned(b storage.BrokerID) bool {
	rec, known := s.deps.ControlPlane.CachedState().Broker(b)
	return !known || rec.State == root.BrokerDecommissioning
}

// listLeaving returns the unreachable brokers that are decommissioning, and can therefore return.
func (s *Service) listLeaving(replicas []ReplicaState) (out []storage.BrokerID) {
	for _, r := range replicas {
		rec, known := s.deps.ControlPlane.CachedState().Broker(r.Broker)
		if !r.Reached && known && rec.State == root.BrokerDecommissioning {
			out = append(out, r.Broker)
		}
	}
	return out
}

// maxSizeChecks limits the intact segments that FindIncomplete asks about. Repair removes them from
// its candidates.
const maxSizeChecks = 32

// Incomplete is a sealed segment without an object that has lost a replica, and whose other
// replicas are incomplete.
type Incomplete struct {
	Topic   string
	Segment storage.SegmentID
}

// FindIncomplete returns the incomplete segments that it finds before ctx ends. The result is only
// a hint: Resolve decides what is lost.
func (s *Service) FindIncomplete(ctx context.Context) (out []Incomplete) {
	overdue := map[storage.BrokerID]bool{} // a shorter absence can be a restart
	for _, b := range s.deps.Brokers() {
		overdue[b.ID] = b.Absent && b.Overdue
	}
	isLost := func(b storage.BrokerID) bool {
		return s.deps.ControlPlane.CachedState().WasRemoved(b) || (overdue[b] && s.isDecommissioned(b))
	}
	checks := 0
	for t, seg := range upkeep.Sealed(s.listTopics(false)) {
		if ctx.Err() != nil {
			break
		}
		// No loss can be accepted in a draining topic. Its drain is reported as stuck instead.
		if t.IsDraining() || seg.Object != nil || seg.DeleteTime() != 0 || !slices.ContainsFunc(seg.Replicas, isLost) {
			continue
		}
		mayBeComplete := func(b storage.BrokerID) bool {
			return !isLost(b) && (checks >= maxSizeChecks || !s.deps.Healer.IsShort(ctx, b, seg))
		}
		if slices.ContainsFunc(seg.Replicas, mayBeComplete) {
			checks++
		} else {
			out = append(out, Incomplete{t.Name, seg.ID})
		}
	}
	return out
}

// resolveOpen reports on an open segment, and with giveUp seals it without its lost replicas.
func (s *Service) resolveOpen(ctx context.Context, seg *metadata.Segment, giveUp bool) (out Resolution, err error) {
	var online, offline, lost []storage.BrokerID
	for _, b := range seg.Replicas {
		state := ReplicaState{Broker: b}
		switch err := s.pingReplica(ctx, b, seg.ID); {
		case err == nil:
			state.Reached = true
			online = append(online, b)
		case s.isDecommissioned(b):
			state.Fault = err.Error()
			lost = append(lost, b)
		default:
			state.Fault = err.Error()
			offline = append(offline, b)
		}
		out.Replicas = append(out.Replicas, state)
	}
	may, advice := canDeclareLost(seg, online, offline, lost)
	out.Advice = advice
	if may {
		out.Advice = adviseStartFirst(s.listLeaving(out.Replicas), advice)
	}
	if !giveUp {
		return out, nil
	}
	if !may {
		return out, fmt.Errorf("resolve %s: %s: %w", seg.ID, advice, storage.ErrConflict)
	}
	if err := s.deps.Coordinator.SealWithout(ctx, seg.ID, lost); err != nil {
		return out, err
	}
	s.log.WarnContext(ctx, "operator declared replicas lost", "segment", seg.ID.String(), "brokers", fmt.Sprint(lost))
	out.Advice = "the segment is sealed with the remaining data, and consumers will see a gap"
	return out, nil
}

func (s *Service) pingReplica(ctx context.Context, b storage.BrokerID, id storage.SegmentID) error {
	w, err := s.replicaClient(b)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, pingTimeout)
	defer cancel()
	_, err = w.Ask(ctx, id)
	if errors.Is(err, storage.ErrUnknownSegment) {
		return nil
	}
	return err
}

// ResolveHandler implements the Resolve method of intrav1connect.CoordinatorServiceHandler.
type ResolveHandler struct{ Service *Service }

// Resolve handles a request that another broker forwarded to the topic's coordinator.
func (h ResolveHandler) Resolve(ctx context.Context, req *intrav1.ResolveRequest) (*intrav1.ResolveResponse, error) {
	id, err := rpc.ParseSegmentKey(req.GetSegment())
	if err != nil {
		return nil, err
	}
	if !h.Service.isCoordinatorOf(id.Range.Topic) {
		return nil, fmt.Errorf("topic %s is coordinated elsewhere: %w", id.Range.Topic, storage.ErrStaleRoute)
	}
	var from *storage.Offset
	if req.LostFrom != nil {
		o := storage.Offset(req.GetLostFrom())
		from = &o
	}
	res, err := h.Service.resolveLocally(ctx, id, from, req.GetGiveUp())
	if err != nil {
		return nil, err
	}
	out := &intrav1.ResolveResponse{Advice: res.Advice}
	if res.CanLoseFrom != nil {
		n := uint64(*res.CanLoseFrom)
		out.CanLoseFrom = &n
	}
	for _, e := range res.Replicas {
		p := &intrav1.ResolveCopy{Broker: uint64(e.Broker), Reached: e.Reached, Intact: e.Intact, Fault: e.Fault}
		if e.VerifiedEnd != nil {
			n := uint64(*e.VerifiedEnd)
			p.VerifiedEnd = &n
		}
		out.Copies = append(out.Copies, p)
	}
	return out, nil
}

func fromResolveResponse(res *intrav1.ResolveResponse) Resolution {
	out := Resolution{Advice: res.GetAdvice()}
	if res.CanLoseFrom != nil {
		o := storage.Offset(res.GetCanLoseFrom())
		out.CanLoseFrom = &o
	}
	for _, p := range res.GetCopies() {
		e := ReplicaState{
			Broker:  storage.BrokerID(p.GetBroker()),
			Reached: p.GetReached(),
			Intact:  p.GetIntact(),
			Fault:   p.GetFault(),
		}
		if p.VerifiedEnd != nil {
			end := storage.End(p.GetVerifiedEnd())
			e.VerifiedEnd = &end
		}
		out.Replicas = append(out.Replicas, e)
	}
	return out
}
