package fetch

import (
	"context"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Part customizes a fetch that reads part of a topic, as a consumer group member does.
type Part struct {
	// Wake is signaled when the assignment may have changed. If Changed then returns true, the long
	// poll ends.
	Wake    <-chan struct{}
	Changed func() bool
	// Cursor encodes a frontier as the cursor of a page with so many records.
	Cursor func(f frontier.Frontier, records int) (string, error)
	// ChooseServer, if not nil, returns the broker that should serve the next page, or 0 for any.
	ChooseServer func(*metadata.Topic) storage.BrokerID
	// Watchlist, if not nil, keeps the watches for the reader's next page.
	Watchlist *Watchlist
	// Shared gives each range with a local backlog a share of the page.
	Shared bool
	// End, if not nil, is where reading stops.
	End *frontier.Frontier
	// Uncounted marks an internal read, which needs no grant and is left out of limits, metrics and
	// traces.
	Uncounted bool
	// ShadowEpoch selects the shadow tombstones that the sink gets. It is 0 for none.
	ShadowEpoch uint32
}

// Page returns a page of a part of a topic, from f on.
func (s *Service) Page(
	ctx context.Context, t *metadata.Topic, f frontier.Frontier, req *v1.FetchRequest, part Part,
) (*v1.FetchResponse, error) {
	r, err := s.parseRequest(ctx, req)
	if err != nil {
		return nil, err
	}
	r.Part = part
	ticket := admission.From(ctx)
	if part.Uncounted { // its records never reach the caller
		ticket = admission.Internal()
	}
	return s.fetchPage(ctx, ticket, t, &f, r)
}

// ValidateRequest checks a request's limits and encoding.
func (s *Service) ValidateRequest(ctx context.Context, req *v1.FetchRequest) error {
	_, err := s.parseRequest(ctx, req)
	return err
}

// ResolveStart resolves a cursor, or else a start position, to a frontier.
func (s *Service) ResolveStart(
	ctx context.Context, topic, cursor string, start *v1.StartPosition,
) (*metadata.Topic, frontier.Frontier, error) {
	return s.resolveStart(ctx, topic, cursor, start, keyScope{})
}

// AdvanceByDelivered advances f by the records delivered from the page that follows it.
func (s *Service) AdvanceByDelivered(t *metadata.Topic, f *frontier.Frontier, delivered []*v1.Delivered) error {
	if len(delivered) == 0 {
		return nil
	}
	return badCursor(advanceByDelivered(t, f, delivered))
}

// BadCursor attaches the API Reason to a cursor error.
func (s *Service) BadCursor(err error) error { return badCursor(err) }

// ParseCursor reads a cursor of a topic that came from a linearizable read.
func (s *Service) ParseCursor(t *metadata.Topic, cursor string) (frontier.Frontier, error) {
	f, err := parseCursor(t, cursor, keyScope{})
	return f, badCursor(err)
}

// IsAtEnd reports whether f has certainly reached end or, if that is nil, the
// tail. The topic must come from a linearizable read.
func (s *Service) IsAtEnd(ctx context.Context, t *metadata.Topic, f frontier.Frontier, end *frontier.Frontier) bool {
	f.Resolve(metadata.Lineage{Topic: t})
	if end != nil {
		return (&Part{End: end}).reachedEnd(t, &f)
	}
	tail, known := s.atTail(ctx, t, &f)
	return tail && known
}

// CheckOffsets fails with BEYOND_END if a position of f is beyond the end of its
// range, and with a retryable error if an end is unknown. Positions up to one
// of the verified frontiers need no call to a primary.
func (s *Service) CheckOffsets(
	ctx context.Context, t *metadata.Topic, f frontier.Frontier, verified ...frontier.Frontier,
) error {
	for _, p := range f.Positions {
		r := t.Range(p.Range)
		covers := func(v frontier.Frontier) bool {
			offset, ok := v.FindOffset(p)
			return ok && p.Offset <= offset
		}
		if r == nil || r.Restored || p.Offset <= r.SealedEnd.Next() || slices.ContainsFunc(verified, covers) {
			continue
		}
		end := r.SealedEnd
		if r.Open != nil {
			var err error
			if end, err = s.ReadCommittedEnd(ctx, r.Open); err != nil {
				return s.asBlockedError(r, err)
			}
		}
		if err := s.checkWithinEnd(ctx, t, &f, &p, end); err != nil {
			return err
		}
	}
	return nil
}

// NextAppendTime returns the append time of the next record after f, or the zero time if there is
// none.
func (s *Service) NextAppendTime(ctx context.Context, t *metadata.Topic, f frontier.Frontier) (time.Time, error) {
	part := Part{Uncounted: true, Cursor: func(at frontier.Frontier, _ int) (string, error) {
		f = at
		return "", nil
	}}
	for {
		from := slices.Clone(f.Positions)
		// In batch version 1, the header has the record's own append time.
		out, err := s.Page(ctx, t, f, &v1.FetchRequest{MaxRecords: 1, MaxBytes: 1, Encoding: v1.Encoding_RAW}, part)
		if err != nil || (len(out.GetBatches()) == 0 && slices.Equal(from, f.Positions)) {
			return time.Time{}, err
		}
		if len(out.GetBatches()) > 0 { // otherwise it crossed a gap or entered another range
			h, err := batch.ParseHeader(out.GetBatches()[0].GetData())
			return time.Unix(0, int64(h.AppendTime)), err
		}
	}
}
