package fetch

import (
	"context"
	"fmt"
	"math"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

var errResponseFull = fmt.Errorf("memory is short, and the response has its share: %w", storage.ErrOverloaded)

// ReadRange is Read for a protocol that has offsets instead of cursors. It reads one range without
// waiting for records, and returns how far the sink has got, even with an error. The caller checks
// the grant, charges the ticket, and confirms a final error if t came from the cache. The sink also
// gets shadow tombstones. After storage.ErrOverloaded, the caller should send what it has.
func (s *Service) ReadRange(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, from frontier.Position, o Options, sink Sink,
) (next storage.Offset, _ Result, err error) {
	f := frontier.Frontier{Topic: t.UID, Positions: []frontier.Position{from}, Since: math.MaxUint32}
	o.Part.ShadowEpoch = t.Partitions.Epoch // those of an earlier conversion can follow their key's next value
	memory := ticket.BeginPage(t.UID)
	defer memory.End()
	if memory.IsResponseFull() {
		return from.Offset, Result{}, errResponseFull
	}
	b := &pageBuilder{opts: o, ticket: ticket, memory: memory, sink: sink, buffers: ticket}
	b.trace = s.tracePage(t.UID, &o)
	for again := true; again; again = b.awaitMemory(ctx, err) {
		b.reset(ctx)
		err = s.readPosition(ctx, t, &f, &f.Positions[0], b)
	}
	s.finishPage(t, &frontier.Frontier{}, b)
	return f.Positions[0].Offset, b.result, err
}

// SeekRange returns the first retained offset of a range that was appended at or after a time, or
// else the range's end. After an error, it returns an offset that only earlier records precede.
func (s *Service) SeekRange(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, at storage.Time,
) (storage.Offset, error) {
	f := frontier.Frontier{Positions: []frontier.Position{{Range: r.ID}}}
	err := s.seekTime(ctx, t, &f, at)
	return max(f.Positions[0].Offset, r.FirstVisible()), err
}
