// Package conditional performs conditional appends on a primary. It executes the steps of
// internal/core/condition, and reads only the open segment, so it never waits for the bucket.
//
// It starts no goroutines, and no state outlives a call.
package conditional

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/condition"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/keyindex"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

const (
	// maxScans limits the batches that a broker reads and decompresses at a time.
	maxScans = 8
	// peerTimeout ends a call from another broker in time for it to get the response.
	peerTimeout = 5 * time.Second
)

// Primaries serves the open segments of this broker. See replica.Service for the contracts.
type Primaries interface {
	BeginCheck(storage.SegmentID, condition.Condition) (_ *condition.Check, end func(), _ error)
	AppendChecked(id storage.SegmentID, b []byte, check *condition.Check, done func(wire.Appended, error)) error
	ReadCommitted(
		id storage.SegmentID, from storage.Offset, limit storage.End, maxBytes int, alloc func(n int) []byte,
	) ([]reader.Batch, storage.End, error)
	Committed(storage.SegmentID) (storage.End, error)
	ConfirmQuorum(context.Context, storage.SegmentID) error
	Watch(storage.SegmentID, tasks.Waker) (cancel func())
}

// Deps are a Service's collaborators.
type Deps struct {
	Primaries Primaries
	// Narrow advances a query over offsets that the key index rules out.
	Narrow func(context.Context, storage.RangeID, *keyindex.Query) (indexed bool)
}

// Service implements intrav1connect.ConditionalPeerServiceHandler. It is safe for concurrent use.
type Service struct {
	deps     Deps
	scans    chan struct{}
	decoders sync.Pool
}

// New returns the service.
func New(deps Deps) *Service {
	return &Service{
		deps: deps, scans: make(chan struct{}, maxScans),
		decoders: sync.Pool{New: func() any { return &batch.Decoder{} }},
	}
}

// AppendIf is Append for another broker. Errors are in the response, so that the caller can tell
// them from a lost response.
func (s *Service) AppendIf(ctx context.Context, req *intrav1.AppendIfRequest) (*intrav1.AppendIfResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, peerTimeout)
	defer cancel()
	var out *intrav1.AppendIfResponse
	_, err := batch.Verify(req.GetBatch()) // checked at every hop
	if err == nil {
		out, err = s.Append(ctx, req)
	}
	if err != nil {
		out = &intrav1.AppendIfResponse{Outcome: &intrav1.AppendIfResponse_Error{Error: rpc.PeerError(err)}}
	}
	return out, nil
}

// Append makes one attempt, and takes ownership of the batch if it is appended. Errors: those of
// replica.Service.Append. Only after storage.ErrOutcomeUnknown may the batch be stored.
func (s *Service) Append(ctx context.Context, req *intrav1.AppendIfRequest) (*intrav1.AppendIfResponse, error) {
	id, err := rpc.ParseSegmentKey(req.GetSegment())
	if err != nil {
		return nil, err
	}
	cond := condition.Condition{Key: req.GetKey(), LastID: req.GetLastId(), Trimmed: storage.Offset(req.GetTrimmed())}
	if h := req.GetHistory(); h != nil {
		cond.History = &condition.History{End: storage.End(h.GetEnd()), LastID: h.GetLastId()}
	}
	check, end, err := s.deps.Primaries.BeginCheck(id, cond)
	if err != nil {
		return nil, err
	}
	defer end()
	a := &attempt{Service: s, id: id, check: check, batch: req.GetBatch(), unwatch: func() {}}
	defer func() { a.unwatch() }()
	out := &intrav1.AppendIfResponse{}
	for err = s.scan(ctx, check.ExamineTail); err == nil && out.Outcome == nil; {
		err = a.step(ctx, out)
	}
	if err != nil {
		return nil, err
	}
	out.Cost = uint64(check.Unread.Cost)
	return out, nil
}

var (
	errTimeout     = fmt.Errorf("timed out looking for the key's last record: %w", storage.ErrUnavailable)
	errScanTimeout = fmt.Errorf("the primary is busy, or its key index is still being built: %w", errTimeout)
)

// scan calls f once a slot is free. All callers share the slots, so f must do bounded work.
func (s *Service) scan(ctx context.Context, f func(*batch.Decoder) error) error {
	select {
	case s.scans <- struct{}{}:
		defer func() { <-s.scans }()
	case <-ctx.Done():
	}
	if ctx.Err() != nil {
		return errScanTimeout
	}
	d := s.decoders.Get().(*batch.Decoder)
	defer s.decoders.Put(d)
	return f(d)
}

// attempt is the state of one call of Append.
type attempt struct {
	*Service
	id      storage.SegmentID
	check   *condition.Check
	batch   []byte
	changed chan struct{} // nil until the first wait
	unwatch func()
}

// step executes the check's next step. The last one sets the outcome.
func (a *attempt) step(ctx context.Context, out *intrav1.AppendIfResponse) error {
	committed, err := a.deps.Primaries.Committed(a.id)
	if err != nil {
		return err
	}
	switch a.check.Next(committed) {
	case condition.Search:
		err = a.search(ctx)
	case condition.Submit:
		err = a.submit(ctx, out)
	case condition.AskForHistory:
		out.Outcome = &intrav1.AppendIfResponse_HistoryEnd{HistoryEnd: uint64(committed)}
	case condition.AwaitCommit:
		err = a.awaitChange(ctx)
	case condition.ConfirmQuorum:
		if err = a.deps.Primaries.ConfirmQuorum(ctx, a.id); err == nil {
			a.check.MarkQuorumConfirmed()
		}
	case condition.Refuse:
		out.Outcome = &intrav1.AppendIfResponse_LastId{LastId: a.check.LastID()}
		out.LastIsTombstone = a.check.LastIsTombstone()
	}
	return err
}

// search examines the newest batch that the index does not rule out, or waits until it is readable.
func (a *attempt) search(ctx context.Context) error {
	q := &a.check.Unread
	a.deps.Narrow(ctx, a.id.Range, q)
	if q.Len() == 0 {
		return nil
	}
	readable := false
	err := a.scan(ctx, func(d *batch.Decoder) error {
		got, _, err := a.deps.Primaries.ReadCommitted(a.id, q.Next(), storage.EndBefore(storage.MaxOffset), 1, nil)
		if readable = err == nil && len(got) > 0; !readable {
			return err
		}
		return a.check.Examine(d, got[0].Data)
	})
	if err != nil || readable {
		return err
	}
	return a.awaitChange(ctx)
}

// awaitChange waits until the segment may have changed. The first call only subscribes, so that the
// caller looks again and misses no change.
func (a *attempt) awaitChange(ctx context.Context) error {
	if a.changed == nil {
		a.changed = make(chan struct{}, 1)
		a.unwatch = a.deps.Primaries.Watch(a.id, tasks.Signal(a.changed))
		return nil
	}
	select {
	case <-a.changed:
		return nil
	case <-ctx.Done():
		return errTimeout
	}
}

// submit offers the batch to the primary, and sets the outcome if it is stored.
func (a *attempt) submit(ctx context.Context, out *intrav1.AppendIfResponse) error {
	var stored wire.Appended
	done := make(chan error, 1)
	err := a.deps.Primaries.AppendChecked(a.id, a.batch, a.check, func(at wire.Appended, err error) {
		stored = at
		done <- err
	})
	if err == nil {
		select {
		case err = <-done:
		case <-ctx.Done():
			err = fmt.Errorf("timed out waiting for a quorum of replicas: %w", storage.ErrOutcomeUnknown)
		}
	}
	if err == nil {
		out.Outcome = &intrav1.AppendIfResponse_Appended{Appended: stored.ToResponse(nil)}
	} else if !errors.Is(err, condition.ErrNotAdmitted) {
		return err
	}
	return nil
}
