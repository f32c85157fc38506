package kafka

import (
	"errors"
	"math"
	"time"

	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// page is the fetch.Sink that collects the stored batches of one partition.
type page struct {
	ticket   *admission.Ticket
	maxBytes int
	// room is how large the page's first batch may be. If that exceeds maxBytes, it will be cut.
	room int
	// format says how the batches will be converted. Add sets its MaxBytes if it must cut one.
	format records.Format
	// base is that of the range being read, and end is the Kafka offset at which to stop.
	base, end int64

	batches []pageBatch
	bytes   int // at least their size in Kafka's format
	decoded int
	next    int64 // the Kafka offset after them
	filled  bool  // there is no room for another batch
}

type pageBatch struct {
	reader.Batch
	from storage.Offset
	base int64
}

// Reset implements fetch.Sink. A page continues over several reads.
func (*page) Reset(time.Time) {}

// Full implements fetch.Sink.
func (p *page) Full() bool { return p.filled || p.next >= p.end }

// Add implements fetch.Sink.
func (p *page) Add(b *reader.Batch, skip uint32) (fetch.Taken, error) {
	h := &b.Header
	from, size := h.Base+storage.Offset(skip), p.format.MaxExportBytes(h)
	if records.HasRecords(h, b.Data, from) {
		if p.filled = p.bytes == 0 && size > p.room || p.bytes > 0 && p.bytes+size > p.maxBytes; p.filled {
			return fetch.Taken{}, nil
		}
		if !p.ticket.ReserveResponse(p.ticket.CostOf(size - len(b.Data))) { // the read has reserved the rest
			return fetch.Taken{}, ErrNoMemory
		}
		if size > p.maxBytes {
			p.format.MaxBytes, p.format.AtLeastOne = p.maxBytes, p.room == math.MaxInt
		}
		p.batches = append(p.batches, pageBatch{*b, from, p.base})
		p.bytes += size
		p.filled = p.bytes >= p.maxBytes
	}
	p.decoded += int(h.PlainBytes)
	p.next = p.base + int64(h.End())
	return fetch.Taken{Records: min(h.Stored(), h.Records-skip), Offsets: h.Records - skip, Bytes: len(b.Data)}, nil
}

// AddMatches implements fetch.Sink. Kafka has no filters.
func (*page) AddMatches(*reader.Batch, fetch.Matches) (fetch.Taken, error) {
	return fetch.Taken{}, errors.ErrUnsupported
}
