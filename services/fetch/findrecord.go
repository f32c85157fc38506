package fetch

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// Limits of FindRecord.
const (
	findBytes       = 32 << 20 // of all ranges together
	findConcurrency = 8
)

// FoundRecord is the place of a record.
type FoundRecord struct {
	// From is the position from which the record was found.
	From frontier.Position
	// Earlier is the number of records between that position and the record.
	Earlier int
}

// FindRecord searches for a record ID after each position of f: in at least one batch, and at most
// about one page. It returns nil if it has read all of those without finding it.
func (s *Service) FindRecord(
	ctx context.Context, t *metadata.Topic, f frontier.Frontier, id string,
) (*FoundRecord, error) {
	ticket := admission.From(ctx)
	if err := ticket.Require(ctx, access.Need{Actions: access.ToRead, Name: t.Name}); err != nil {
		return nil, err
	}
	// The slot bounds the memory, because the concurrent reads cannot share the caller's ticket.
	release, err := ticket.AwaitScan(ctx, s.lastSlots)
	if err != nil {
		return nil, err
	}
	defer release()
	n := len(f.Positions)
	options := Options{MaxBytes: min(defaultBytes, findBytes/max(n, 1)), Part: Part{Uncounted: true}}
	sinks, errs := make([]idSink, n), make([]error, n)
	each.Run(n, findConcurrency, func(i int) {
		sinks[i].id = id
		from := frontier.Frontier{Topic: t.UID, Positions: f.Positions[i : i+1]}
		var result Result
		result, errs[i] = s.Read(ctx, admission.Internal(), t, &from, options, &sinks[i])
		ticket.ChargeWork(result.Scanned)
	})
	for i, sink := range sinks {
		if sink.isFound {
			return &FoundRecord{From: f.Positions[i], Earlier: sink.earlier}, nil
		}
	}
	return nil, cmp.Or(errs...)
}

// idSink is a Sink that keeps nothing, and counts the records before the one with an ID.
type idSink struct {
	id      string
	isFound bool
	earlier int
}

func (s *idSink) Reset(time.Time) { *s = idSink{id: s.id} }

func (s *idSink) Full() bool { return s.isFound }

func (s *idSink) Add(b *reader.Batch, skip uint32) (Taken, error) {
	var d batch.Decoder
	if _, err := d.Open(b.Data); err != nil {
		return Taken{}, err
	}
	var r batch.Record
	for d.Next(&r) {
		if d.Offset() < b.Header.Base+storage.Offset(skip) {
			continue
		}
		if d.ID(&r) == s.id {
			s.isFound = true
			break
		}
		s.earlier++
	}
	size := int(b.Header.PlainBytes)
	return Taken{Offsets: b.Header.Records - skip, Bytes: size, Scanned: size}, d.Err()
}

func (*idSink) AddMatches(*reader.Batch, Matches) (Taken, error) {
	return Taken{}, errors.ErrUnsupported
}
