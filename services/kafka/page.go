package kafka

import (
	"errors"
	"time"

	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// minPartShare is the inverse of the least share of a batch that is charged when only a part of it
// is sent. The rest is charged when it is fetched, but each fetch reads the whole batch.
const minPartShare = 32

// page is the fetch.Sink that collects the stored batches of one partition.
type page struct {
	ticket   *admission.Ticket
	maxBytes int
	// room is what the response can still take.
	room int
	// leads means that the response has no records yet. As in Kafka, the page's first batch may
	// then exceed maxBytes, and its first record may exceed room, or it would block its partition.
	leads bool
	// format says how the batches will be converted. Add sets its MaxBytes if it must cut one.
	format records.Format
	codecs records.Codecs
	// mayCopy allows sending the sections of verbatim batches unchanged.
	mayCopy bool
	// allowance is what the response can still be charged. A copy can cost far more than its size.
	allowance int
	// base is that of the range being read, and end is the Kafka offset at which to stop.
	base, end int64
	// isCopied means that the range being read has the records of a mirror.
	isCopied bool

	batches []pageBatch
	bytes   int // at least their size in Kafka's format
	decoded int
	charge  int   // the least that they are charged
	next    int64 // the Kafka offset after them
	filled  bool  // there is no room for another batch

	isEvicted bool // the read has begun in a segment that is only in the bucket
}

type pageBatch struct {
	reader.Batch
	from     storage.Offset
	base     int64
	isCopied bool
	copy     records.Copy // zero if the batch is converted
}

// Reset implements fetch.Sink. A page continues over several reads.
func (*page) Reset(time.Time) {}

// Full implements fetch.Sink.
func (p *page) Full() bool { return p.filled || p.next >= p.end }

// fits reports whether the page takes a batch. Its first one can be cut.
func (p *page) fits(size int) bool {
	if p.bytes == 0 {
		return p.leads || size <= p.room
	}
	return p.bytes+size <= p.maxBytes
}

// Add implements fetch.Sink.
func (p *page) Add(b *reader.Batch, skip uint32) (fetch.Taken, error) {
	h := &b.Header
	from, size := h.Base+storage.Offset(skip), p.format.MaxExportBytes(h)
	isPart := skip > 0
	limit := p.maxBytes
	if p.leads {
		limit = p.room
	}
	var copied records.Copy
	if p.mayCopy {
		copied = records.PlanCopy(h, b.Data, from, limit, p.codecs.OfProducer)
	}
	isCopy := copied.Bytes > 0
	if isCopy {
		size = copied.Bytes
	}
	if isCopy || records.HasRecords(h, b.Data, from) {
		if !p.fits(size) {
			p.filled = true
			return fetch.Taken{}, nil
		}
		if !p.ticket.ReserveResponse(p.ticket.CostOf(max(size-len(b.Data), 0))) { // the read has reserved the rest
			return fetch.Taken{}, ErrNoMemory
		}
		if size > limit {
			p.format.MaxBytes, p.format.AtLeastOne = limit, p.leads
			isPart = true
		}
		p.batches = append(p.batches, pageBatch{*b, from, p.base, p.isCopied, copied})
		p.bytes += size
		// The next batch is probably as large. If it were downloaded in vain, it would have to stay
		// in the cache until the partition's next turn.
		p.filled = p.bytes >= p.maxBytes || (p.isEvicted && !p.fits(size))
	}
	p.decoded += int(h.PlainBytes)
	charge := int(h.PlainBytes)
	if isCopy {
		charge = max(copied.CountShare(h), charge/minPartShare)
		// After a cut, a later batch would make the consumer skip records.
		p.filled = p.filled || copied.IsCut || charge >= p.allowance
	} else if isPart {
		charge /= minPartShare
	}
	p.charge += charge
	p.allowance -= charge
	p.next = p.base + int64(h.End())
	return fetch.Taken{Records: min(h.Stored(), h.Records-skip), Offsets: h.Records - skip, Bytes: len(b.Data)}, nil
}

// AddMatches implements fetch.Sink. Kafka has no filters.
func (*page) AddMatches(*reader.Batch, fetch.Matches) (fetch.Taken, error) {
	return fetch.Taken{}, errors.ErrUnsupported
}
