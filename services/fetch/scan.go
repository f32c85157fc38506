package fetch

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/keyindex"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// offsetsPerLookup is about how many records can be scanned in the time of one index lookup.
var offsetsPerLookup = sizes.Get("fetch.offsets-per-lookup", 256)

// scanEndTimeout limits the wait for a range's primary, so that the caller of ScanRange can tell an
// unreadable range from a scan that takes long. It is the time that a primary gives its followers.
const scanEndTimeout = 2 * time.Second

// ScanRange passes the batches of a range that have records to visit, from an offset to the end of
// all that were acknowledged before the call, or until visit returns false. It can leave out those
// that have none of the keys, and tells visit once it has. A batch is valid only during its visit.
// The first one can begin with records that precede the offset, or that a trim has hidden.
// It checks no grant and reserves no memory, so the caller must limit concurrent scans.
func (s *Service) ScanRange(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, from storage.Offset, keys []storage.Position,
	visit func(data []byte, end storage.End, skipped bool) bool,
) error {
	end, err := s.readScanEnd(ctx, r)
	sink, at := &scanSink{visit: visit}, max(from, r.FirstVisible())
	queries := make([]keyindex.Query, len(keys))
	for i, p := range keys {
		queries[i].Position = p
	}
	indexed := s.deps.Narrow != nil && len(keys) > 0 && end.Holds(at+storage.Offset(offsetsPerLookup*len(keys)))
	for err == nil && end.Holds(at) && !sink.stopped {
		o := Options{MaxBytes: scanReadBytes}
		if indexed = indexed && s.narrowAll(ctx, r.ID, queries, keyindex.Span{From: at, To: end.Next()}); indexed {
			next := slices.MinFunc(queries, func(a, b keyindex.Query) int { return cmp.Compare(a.From, b.From) }).From
			if next > at {
				at, sink.skipped, o.MaxBytes = next, true, 1
			}
			if !end.Holds(at) {
				break
			}
		}
		previous := at
		at, _, err = s.ReadRange(
			ctx,
			admission.Internal(),
			t,
			frontier.Position{Range: r.ID, Slice: r.Slice, Offset: at},
			o,
			sink,
		)
		switch {
		case errors.Is(err, errNotApplied):
			err = pause.For(ctx, applyPollInterval)
		case err == nil && at == previous: // see scanCurrent
			if err = pause.For(ctx, applyPollInterval); err == nil {
				t, err = s.rereadTopic(ctx, t)
			}
		case err == nil:
			err = ctx.Err()
		}
	}
	return err
}

// scanCurrent is ScanRange for a caller whose metadata can be old. An open segment that has since
// been sealed, and evicted or compacted, looks empty, because its primary no longer knows it.
func (s *Service) scanCurrent(
	ctx context.Context, t *metadata.Topic, id storage.RangeID, from storage.Offset,
	visit func(data []byte, end storage.End, skipped bool) bool,
) (err error) {
	if r := t.Range(id); r != nil && r.Open != nil {
		if t, err = s.rereadTopic(ctx, t); err != nil {
			return err
		}
	}
	if t.Range(id) == nil { // its records have expired
		return nil
	}
	return s.ScanRange(ctx, t, t.Range(id), from, nil, visit)
}

// readScanEnd is readEnd within scanEndTimeout. It outlasts ctx, because an interrupted contact
// with the followers counts as their failure, and would seal a healthy segment.
func (s *Service) readScanEnd(ctx context.Context, r *metadata.Range) (storage.End, error) {
	limited, cancel := context.WithTimeout(context.WithoutCancel(ctx), scanEndTimeout)
	defer cancel()
	end, err := s.readEnd(limited, s.deps.Replicas, r)
	if err != nil && limited.Err() != nil {
		err = s.asBlockedError(r, storage.ErrUnavailable)
	}
	return end, err
}

// narrowAll moves each query that is not ahead of a span to the first offset in it that can have
// its key. It returns false if the topic has no key index.
func (s *Service) narrowAll(ctx context.Context, id storage.RangeID, queries []keyindex.Query, in keyindex.Span) bool {
	for i := range queries {
		if q := &queries[i]; q.From <= in.From {
			q.Span = in
			if ctx.Err() != nil || !s.deps.Narrow(ctx, id, q) {
				return false
			}
		}
	}
	return true
}

// scanSink is the Sink of ScanRange.
type scanSink struct {
	visit            func(data []byte, end storage.End, skipped bool) bool
	skipped, stopped bool
}

func (*scanSink) Reset(time.Time) {}

func (s *scanSink) Full() bool { return s.stopped }

func (s *scanSink) Add(b *reader.Batch, skip uint32) (Taken, error) {
	s.stopped = !s.visit(b.Data, b.Header.End(), s.skipped)
	return Taken{Offsets: b.Header.Records - skip, Bytes: len(b.Data)}, nil
}

func (*scanSink) AddMatches(*reader.Batch, Matches) (Taken, error) { return Taken{}, nil } // it has no filter
