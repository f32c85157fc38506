package kafka

import (
	"errors"
	"time"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
)

// maxBatchWorkspace bounds the memory for converting one batch: two buffers to decompress it, two
// copies in which its records can grow, and the headers of one record.
const maxBatchWorkspace = 4*storage.MaxBatchBytes + 3<<20

// errPostponed marks a write that needs the next workspace. It never reaches a client.
var errPostponed = errors.New("the workspace is full")

// workspace is the memory of the converted batches that are appended together. It never waits to
// grow, because requests that each held a part of theirs would wait for each other. It postpones
// the remaining batches instead.
type workspace struct {
	ticket   *admission.Ticket
	produce  *produce.Service
	importer records.Importer
	reserved int
	releases []func()

	isFull bool
	// wanted is what the first postponed batch is known to need.
	wanted int
}

func (s *Server) newWorkspace(ticket *admission.Ticket) *workspace {
	space := &workspace{ticket: ticket, produce: s.deps.Produce}
	space.importer = records.Importer{
		Decoders: s.decoders, Reserve: space.reserve, Borrow: space.borrow, Now: storage.Time(time.Now().UnixNano()),
	}
	if ticket.Token() != nil {
		space.importer.IsReserved = access.IsSubjectHeader // INV-E8
	}
	return space
}

func (s *workspace) reserve(n int) error {
	s.wanted += n
	if !s.ticket.TryReserve(n, 0) {
		return errPostponed
	}
	s.reserved += n
	return nil
}

func (s *workspace) borrow(n int) []byte {
	b, release := admission.Borrow(n)
	s.releases = append(s.releases, release)
	return b
}

// convert replaces the batch of a write with its stored form, or sets its error.
func (s *workspace) convert(w *write, to records.Target) {
	decoded := s.importer.Decoded
	if s.isFull || decoded >= portionBytes {
		s.isFull = true
		w.err = errPostponed
		return
	}
	to.Timestamps = findTimestampRules(w.target.Overrides.Declared)
	// A transaction stages the batch in another topic, so the check must not depend on to.
	s.importer.Keys = s.produce.NewKeyCheck(w.target, s.importer.Now)
	s.importer.KeysPartition = w.response.Partition
	converted, err := s.importer.Import(w.batch, to)
	if errors.Is(err, errPostponed) {
		s.isFull = true
		s.importer.Decoded = decoded // the batch is charged only once
		w.err = errPostponed
		return
	}
	s.wanted = 0
	w.misfits = s.importer.Keys.Found
	w.keyless = s.importer.Keyless
	w.batch, w.err = converted, wrapBatchError(err)
}

func (s *workspace) release() {
	for _, release := range s.releases {
		release()
	}
	s.ticket.Release(s.reserved)
}
