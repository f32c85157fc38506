package keys

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/keyindex"
)

const (
	// tableEntries is the size at which a table becomes a run.
	tableEntries = 1 << 20
	// stepBytes is how much a background loop decodes before it yields.
	stepBytes = 32 << 20
	readBytes = 1 << 20
)

// scanBuffers are reused between scans.
type scanBuffers struct {
	page    []byte
	decoder batch.Decoder
	entries []keyindex.Entry
}

// scan adds the next records of a segment to a table, up to end, a full table, or about maxBytes
// before compression. It holds lock while it modifies the table, and returns the bytes.
func (s *Service) scan(
	ctx context.Context, seg *metadata.Segment, table *keyindex.Table, lock sync.Locker, end storage.Offset,
	maxBytes int,
) (scanned int, _ error) {
	buf, _ := s.buffers.Get().(*scanBuffers)
	if buf == nil {
		buf = &scanBuffers{}
	}
	defer s.buffers.Put(buf)
	add := func(entries []keyindex.Entry, to storage.Offset) {
		lock.Lock()
		defer lock.Unlock()
		table.Add(entries, to)
	}
	more := func() bool { return table.To < end && scanned < maxBytes && table.Entries() < tableEntries }
	lost := listLosses(seg)
	for more() {
		if i := slices.IndexFunc(lost, func(l keyindex.Span) bool { return l.Holds(table.To) }); i >= 0 {
			span := keyindex.Span{From: table.To, To: min(lost[i].To, end)}
			add(keyindex.AppendUnknown(nil, span), span.To) // a reader's metadata may not have the loss yet
			continue
		}
		got, _, err := s.deps.Read(ctx, seg, table.To, readBytes, func(n int) []byte {
			buf.page = slices.Grow(buf.page[:0], n)
			return buf.page[:n]
		})
		if err != nil || len(got) == 0 { // committed records may not be readable yet
			return scanned, err
		}
		for i := 0; i < len(got) && more(); i++ {
			h := &got[i].Header
			if h.Base > table.To || !h.End().Holds(table.To) {
				return scanned, fmt.Errorf("segment %s: the batch at offset %d does not hold offset %d: %w",
					seg.ID, h.Base, table.To, storage.ErrCorrupt)
			}
			added := keyindex.Span{From: table.To, To: min(h.End().Next(), end)}
			buf.entries = keyindex.AppendEntries(buf.entries[:0], &buf.decoder, h, got[i].Data)
			if h.Kind == batch.KindLost { // it can extend past both ends of the table
				buf.entries = keyindex.AppendUnknown(buf.entries[:0], added)
			}
			add(slices.DeleteFunc(buf.entries, func(e keyindex.Entry) bool { return !added.Holds(e.Offset) }), added.To)
			scanned += max(h.Size(), int(h.PlainBytes))
		}
	}
	return scanned, nil
}

// listLosses returns the offsets of a segment that were declared lost.
func listLosses(seg *metadata.Segment) (spans []keyindex.Span) {
	loss := seg.Loss()
	if loss == nil {
		return nil
	}
	for _, p := range loss.Regions {
		spans = append(spans, keyindex.Span{From: p.Base, To: p.Base + storage.Offset(p.Records)})
	}
	return append(spans, keyindex.Span{From: loss.From, To: seg.End.Next()})
}
