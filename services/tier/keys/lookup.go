package keys

import (
	"context"
	"slices"
	"sort"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/keyindex"
)

const (
	// maxLookupTime is how long a lookup starts further requests.
	maxLookupTime = 2 * time.Second
	peerTimeout   = time.Second
	runTimeout    = 3 * time.Second
	// lookupSegments is how many local segments are searched with one request to each broker.
	lookupSegments = 256
	// probeCost is how many bytes a scan covers in the time that it takes to rule out a segment.
	probeCost = 512
)

// Narrow advances q over offsets of a range that have no record of its key, and no loss. It stops
// early where the index is off, incomplete, slow or unreadable, and so never fails. It reports
// whether the topic has an index.
func (s *Service) Narrow(ctx context.Context, id storage.RangeID, q *keyindex.Query) (indexed bool) {
	t, r := s.findRange(id) // the caller's metadata may list runs that have been replaced
	if r == nil {
		return false
	}
	if on, _ := s.readSetting(t); !on {
		return false
	}
	rest := *q
	for began := time.Now(); rest.Len() > 0 && time.Since(began) < maxLookupTime; {
		seg := r.SegmentAt(rest.Next())
		if seg == nil {
			break
		}
		narrow := s.narrowInReplicas
		if s.indexerOf(seg) == 0 {
			narrow = s.narrowInBucket
		}
		if !narrow(ctx, r, &rest) {
			break
		}
	}
	absent := *q
	absent.StopAt(rest.Span)
	absent.StopAt(keyindex.Span{To: r.Start})
	// A loss can be newer than the index. Segments with one are never folded.
	first := sort.Search(len(r.Sealed), func(i int) bool { return r.Sealed[i].End.Holds(absent.From) })
	for i := first; i < len(r.Sealed) && r.Sealed[i].Base < absent.To; i++ {
		for _, lost := range listLosses(r.Sealed[i]) {
			absent.StopAt(lost)
		}
	}
	q.Skip(absent.Len())
	q.Cost = rest.Cost
	return true
}

// narrowInBucket searches the run that covers the next offset, and reports whether q has passed it.
func (s *Service) narrowInBucket(ctx context.Context, r *metadata.Range, q *keyindex.Query) bool {
	i := slices.IndexFunc(r.Keys.Runs, func(run metadata.KeyRun) bool { return q.IsIn(run.Span) })
	if i < 0 || s.failed.has(r.Keys.Runs[i]) {
		return false
	}
	run := r.Keys.Runs[i]
	call, cancel := context.WithTimeout(ctx, runTimeout)
	defer cancel()
	key := s.keyOf(r.ID, run)
	err := run.Narrow(q, s.blocks.loader(q, key, s.objectReader(call, run.Bucket, key)))
	if err != nil && ctx.Err() == nil {
		s.failed.add(run)
		s.warn(ctx, key, err)
		s.reportIfBroken(r.ID, run, err)
	}
	return !q.IsIn(run.Span)
}

// narrowInReplicas searches the next segments that have replicas, and reports whether q has passed
// them. It asks a broker only on reaching one of its segments, and then about all of them.
func (s *Service) narrowInReplicas(ctx context.Context, r *metadata.Range, q *keyindex.Query) bool {
	var order []storage.BrokerID
	spans := map[storage.BrokerID][]*intrav1.SegmentSpan{}
	for ahead := *q; ahead.Len() > 0 && len(order) < lookupSegments; {
		seg := r.SegmentAt(ahead.Next())
		if seg == nil || !ahead.IsIn(spanOf(seg)) {
			break
		}
		broker, span := s.indexerOf(seg), ahead.Within(spanOf(seg))
		if broker == 0 {
			break
		}
		order = append(order, broker)
		spans[broker] = append(spans[broker],
			&intrav1.SegmentSpan{Seq: seg.ID.Seq, From: uint64(span.From), To: uint64(span.To)})
		ahead.Skip(span.Len())
	}
	skippable := map[storage.BrokerID]uint64{}
	for _, broker := range order {
		n, asked := skippable[broker]
		if !asked {
			resp := s.askBroker(ctx, broker, &intrav1.SkipOtherKeysRequest{
				Range: rpc.RangeKey(r.ID), Position: uint64(q.Position), Backward: q.Backward, Spans: spans[broker],
			})
			n, q.Cost = resp.GetSkipped(), q.Cost+int(resp.GetCost())
		}
		size := spans[broker][0].GetTo() - spans[broker][0].GetFrom()
		q.Skip(min(n, size))
		if n < size {
			return false
		}
		skippable[broker], spans[broker] = n-size, spans[broker][1:]
	}
	return len(order) > 0
}

// askBroker returns nil after a failure.
func (s *Service) askBroker(
	ctx context.Context, id storage.BrokerID, req *intrav1.SkipOtherKeysRequest,
) *intrav1.SkipOtherKeysResponse {
	if s.failed.has(id) {
		return nil
	}
	peer, err := Peer(s), error(nil)
	if id != s.topics.Self {
		peer, err = s.deps.Peer(id)
	}
	var resp *intrav1.SkipOtherKeysResponse
	if err == nil {
		call, cancel := context.WithTimeout(ctx, peerTimeout)
		defer cancel()
		resp, err = peer.SkipOtherKeys(call, req)
	}
	if err != nil && ctx.Err() == nil {
		s.failed.add(id)
		s.warn(ctx, "broker "+id.String(), err)
	}
	return resp
}

// SkipOtherKeys implements intrav1connect.KeyIndexServiceHandler.
func (s *Service) SkipOtherKeys(
	ctx context.Context, req *intrav1.SkipOtherKeysRequest,
) (*intrav1.SkipOtherKeysResponse, error) {
	id, err := rpc.ParseRangeKey(req.GetRange())
	if err != nil {
		return nil, err
	}
	out, began := &intrav1.SkipOtherKeysResponse{}, time.Now()
	for _, m := range req.GetSpans() {
		span := keyindex.Span{From: storage.Offset(m.GetFrom()), To: storage.Offset(m.GetTo())}
		q := keyindex.Query{Span: span, Position: storage.Position(req.GetPosition()), Backward: req.GetBackward()}
		s.local.narrow(ctx, storage.SegmentID{Range: id, Seq: m.GetSeq()}, &q)
		out.Cost += uint64(q.Cost)
		out.Skipped += span.Len() - q.Len()
		if q.Len() > 0 || time.Since(began) > peerTimeout/2 {
			break
		}
		out.Cost += probeCost
	}
	return out, nil
}
