package fetch

import (
	"cmp"
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

const (
	maxScanTime = time.Second
	// scanReadBytes is the size of one read of a scan.
	scanReadBytes = 1 << 20
)

// A call scans at least one batch, and stops after maxScanBytes or maxScanTime.
var maxScanBytes = sizes.Get("fetch.scan-bytes", 64<<20)

// parseFilter returns nil if the request has no filter.
func parseFilter(m *v1.Filter) (_ *filter.Filter, err error) {
	if m == nil {
		return nil, nil
	}
	parseBytes := func(name string, p *v1.Payload) []byte {
		b, bad := rpc.Bytes(p)
		if bad == nil && p != nil && b == nil { // ignoring it would match every record
			bad = rpc.Fail(
				v1.Reason_INVALID_ARGUMENT,
				nil,
				"filter.%s is an empty object: set text, data or json",
				name,
			)
		}
		err = cmp.Or(err, bad)
		return b
	}
	parseTime := func(name string, t *timestamppb.Timestamp) *storage.Time {
		if t == nil {
			return nil
		}
		if !t.IsValid() {
			err = rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "filter.%s is not a valid timestamp", name)
		}
		return filter.Bound(t.GetSeconds(), int(t.GetNanos()))
	}
	f := &filter.Filter{
		Key: parseBytes("key", m.GetKey()), KeyPrefix: parseBytes("key_prefix", m.GetKeyPrefix()),
		DecodedKey: parseBytes("decoded_key", m.GetDecodedKey()),
		Contains:   parseBytes("contains", m.GetContains()), UnescapeJSON: m.GetUnescapeJson(),
		From: parseTime("time_from", m.GetTimeFrom()), Until: parseTime("time_until", m.GetTimeUntil()),
	}
	for _, h := range m.GetHeaders() {
		f.Headers = append(f.Headers,
			batch.RecordHeader{Key: []byte(h.GetKey()), Value: parseBytes("headers.value", h.GetValue())})
	}
	return f, cmp.Or(err, f.Check())
}

// scanBudget bounds the work of one call.
type scanBudget struct {
	left     int       // bytes
	deadline time.Time // set by the first batch, so that a slow start does not use up the time
}

// spend accounts for one batch, and reports whether the scan must stop.
func (s *scanBudget) spend(bytes int) (exhausted bool) {
	if s.deadline.IsZero() {
		s.deadline = time.Now().Add(maxScanTime)
	}
	s.left -= bytes
	return s.left <= 0 || time.Until(s.deadline) <= 0
}

// scanCost returns the bytes that a batch counts for: those that were read or those that must be
// decoded, whichever are more.
func scanCost(s *filter.Scanner, h *batch.Header) int {
	if s.MayMatch(h) {
		return max(h.Size(), int(h.PlainBytes))
	}
	return h.Size()
}

// mayMatchAt reports whether a position can lead to a match. A pinned range can hold any key.
func mayMatchAt(s *filter.Scanner, t *metadata.Topic, p frontier.Position) bool {
	return s.MayMatchIn(p.Slice) || isPinned(t, p)
}

func isPinned(t *metadata.Topic, p frontier.Position) bool {
	r := t.Range(p.Range)
	return r != nil && r.Partition.Pinned
}

// selectPositions returns the part of f that can have matches.
func (b *pageBuilder) selectPositions(t *metadata.Topic, f *frontier.Frontier) *frontier.Frontier {
	if !b.opts.Filter.HasKey() {
		return f
	}
	return new(f.Select(func(p frontier.Position) bool { return b.wants(t, p) }))
}

// wants reports whether a position can have records for the page.
func (b *pageBuilder) wants(t *metadata.Topic, p frontier.Position) bool {
	return b.scanner == nil || mayMatchAt(b.scanner, t, p)
}

// skipOtherKeys moves the positions that cannot hold the filter's key as far as the metadata
// allows, without reading. A merged range thus never waits for its other parent, and the cursor
// keeps its usual format. It reports whether f has entered other ranges.
func (b *pageBuilder) skipOtherKeys(t *metadata.Topic, f *frontier.Frontier) (moved bool) {
	for ; b.opts.Filter.HasKey(); moved = true {
		for i, p := range f.Positions {
			r := t.Range(p.Range)
			if r == nil || mayMatchAt(b.scanner, t, p) {
				continue
			}
			to := b.opts.Part.endOffset(t, p)
			if to > storage.MaxOffset || r.State == metadata.RangeSealed {
				to = min(to, r.SealedEnd.Next())
			}
			f.Positions[i].Offset = max(p.Offset, to)
		}
		if !f.Resolve(metadata.Lineage{Topic: t}) {
			break
		}
	}
	return moved
}

// scanBatch puts the matches of a data batch on the page, and moves p to the first one that the
// sink has not taken, or else past the batch.
func (b *pageBuilder) scanBatch(e *reader.Batch, skip uint32, p *frontier.Position) error {
	h := &e.Header
	cost := scanCost(b.scanner, h)
	b.scanned += cost
	next := h.Records
	if b.scanner.MayMatch(h) || h.IsShadow() { // its header has the position of its partition, not of its key
		if more := int(h.PlainBytes) - b.decodeReserved; h.Codec != batch.CodecNone && more > 0 {
			if !b.ticket.ReserveResponse(more) {
				return fmt.Errorf("no memory to decode the next batch: %w", storage.ErrOverloaded)
			}
			b.decodeReserved += more
		}
		found := Matches{Scanner: b.scanner}
		if found.Indexes, found.Damage = b.scanner.Scan(e.Data, skip, h.Records); found.Damage != nil {
			found.Indexes = []uint32{skip}
		}
		if len(found.Indexes) > 0 {
			taken, err := b.sink.AddMatches(e, found)
			if err != nil {
				return err
			}
			b.records, b.bytes = b.records+int(taken.Records), b.bytes+taken.Bytes
			if int(taken.Records) < len(found.Indexes) {
				next = found.Indexes[taken.Records]
			}
			b.traceMatches(e, found.Indexes[:taken.Records])
		}
	}
	p.Offset = h.Base + storage.Offset(next)
	b.spendScan(cost)
	return nil
}

// spendScan accounts for records that the cursor has passed, and ends the scan if its budget is
// exhausted.
func (b *pageBuilder) spendScan(cost int) {
	b.hasScanned = true
	b.scanEnded = b.budget.spend(cost) || (b.opts.Filter.IsSpent != nil && b.opts.Filter.IsSpent())
}

// releaseScan frees the memory of an attempt without a match, which may now wait for a long time.
func (b *pageBuilder) releaseScan() {
	if page, ok := b.sink.(*protoPage); ok {
		page.decoding.renew()
	}
	b.scanner.Release()
	b.buffers.ReleaseResponse()
	b.ticket.ReleaseResponse()
	b.decodeReserved = 0
}
