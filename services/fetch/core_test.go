package fetch

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// wholeBatches is the Sink of another protocol. It counts each batch as a kilobyte scanned.
type wholeBatches struct {
	Sink    // it takes no filtered reads
	batches int
}

func (s *wholeBatches) Reset(time.Time) { s.batches = 0 }
func (s *wholeBatches) Full() bool      { return false }

func (s *wholeBatches) Add(b *reader.Batch, skip uint32) (Taken, error) {
	s.batches++
	n := b.Header.Records - skip
	return Taken{Records: n, Offsets: n, Bytes: len(b.Data), Scanned: 1 << 10}, nil
}

var mayRead = access.Grants{{Action: access.Read, Name: "t"}}

// readAs reads one page from the start of the topic, and returns the number of its batches.
func readAs(t *testing.T, f *fakes, c *fakecluster.Caller, wait time.Duration) (int, error) {
	s, sink := f.service(), &wholeBatches{}
	topic, at, err := s.ResolveStart(t.Context(), "t", "", nil)
	if err == nil {
		_, err = s.Read(t.Context(), c.Ticket(t), topic, &at, Options{MaxBytes: 1 << 20, Wait: wait}, sink)
	}
	return sink.batches, err
}

func TestReadChecksGrantAndHealthItself(t *testing.T) {
	inv.Covers(t, "INV-O4")
	synctest.Test(t, func(t *testing.T) {
		f := newFakes(t)
		if _, err := readAs(t, f, &fakecluster.Caller{}, 0); !errors.As(err, new(*access.Denial)) {
			t.Errorf("without the grant: %v", err)
		}
		healthy, degrade := context.WithCancelCause(t.Context())
		time.AfterFunc(time.Second, func() { degrade(storage.ErrUnavailable) })
		for _, when := range []string{"during a long poll", "before the call"} {
			_, err := readAs(t, f, &fakecluster.Caller{Grants: mayRead, Healthy: healthy}, time.Minute)
			if !errors.Is(err, storage.ErrUnavailable) {
				t.Errorf("degraded %s: %v", when, err)
			}
		}
	})
}

func TestPageIsASecondOfTheRateButAtLeastOneBatch(t *testing.T) {
	f := newFakes(t)
	for range 5 {
		f.add(t, 2)
	}
	f.committed, f.written = 10, 10
	for rate, want := range map[int]int{1: 1, 3 << 10: 3, 0: 5} {
		c := &fakecluster.Caller{Grants: mayRead, Rate: rate}
		if got, err := readAs(t, f, c, 0); got != want || c.Charged != want<<10 || err != nil {
			t.Errorf("rate %d: %d batches, want %d; charged %d bytes; %v", rate, got, want, c.Charged, err)
		}
	}
}

func TestBatchesFromOtherBrokersCountAgainstTheBudget(t *testing.T) {
	f := newFakes(t) // like a remote replica, it does not use the caller's buffers
	f.add(t, 2)
	f.committed, f.written = 2, 2
	s, ticket := f.service(), (&fakecluster.Caller{Grants: mayRead}).Ticket(t)
	for n := 1 << 30; n > 0; n /= 2 {
		ticket.ReserveResponse(n)
	}
	topic, at, err := s.ResolveStart(t.Context(), "t", "", nil)
	if err != nil {
		t.Fatal(err)
	}
	b := &pageBuilder{ticket: ticket, buffers: ticket, sink: &wholeBatches{}, opts: Options{MaxBytes: 1 << 20}}
	b.memory = ticket.BeginPage(topic.UID)
	b.reset(t.Context())
	if _, err := s.readRanges(t.Context(), topic, &at, b); !errors.Is(err, storage.ErrOverloaded) {
		t.Errorf("a read without memory returned %v", err)
	}
}

// starvedSink lacks the memory to take any batch.
type starvedSink struct {
	wholeBatches
	ticket *admission.Ticket
}

func (s *starvedSink) Add(*reader.Batch, uint32) (Taken, error) {
	s.ticket.ReserveResponse(1 << 30)
	return Taken{}, storage.ErrOverloaded
}

func TestDiscardedPageIsNotTraced(t *testing.T) {
	f := newFakes(t)
	f.add(t, 2)
	f.committed, f.written = 2, 2
	s, ticket := f.service(), (&fakecluster.Caller{Grants: mayRead}).Ticket(t)
	s.deps.Tracer = struct{ Tracer }{} // panics if it is called
	topic, at, err := s.ResolveStart(t.Context(), "t", "", nil)
	if err != nil {
		t.Fatal(err)
	}
	sink := &starvedSink{ticket: ticket}
	_, _, err = s.ReadRange(t.Context(), ticket, topic, at.Positions[0], Options{MaxBytes: 1 << 20}, sink)
	if !errors.Is(err, storage.ErrOverloaded) {
		t.Errorf("a read without memory returned %v", err)
	}
}

func TestPageWithRecordsKeepsItsBuffersInAShortage(t *testing.T) {
	controller := admission.New(admission.Config{}, admission.Deps{})
	_, ticket, err := controller.Admit(t.Context(), admission.Call{Limit: storage.LimitRequest, ResponseCost: 1})
	if err != nil {
		t.Fatal(err)
	}
	b := &pageBuilder{memory: ticket.BeginPage(storage.TopicUID{1}), records: 1}
	ticket.Scratch(100)
	ticket.ReserveResponse(1 << 30)
	if b.awaitMemory(t.Context(), storage.ErrOverloaded) || controller.Reserved()["responses"] != 100 {
		t.Error("the page was discarded")
	}
}

func TestSmallPageOfALargeBatchIsCopiedWhileMemoryIsShort(t *testing.T) {
	f := newFakes(t)
	f.add(t, 1000)
	maxBytes := int(f.batches[0].Header.PlainBytes) / maxPagesPerBatch
	req := &request{Options: Options{MaxBytes: maxBytes, records: 10}, encoding: v1.Encoding_DATA}
	page := &protoPage{req: req, ticket: admission.Internal()}
	page.Reset(time.Time{})
	page.shrink(maxBytes / 2)
	if _, err := page.Add(&f.batches[0], 0); err != nil {
		t.Fatal(err)
	}
	if _, isCopy := page.countCopied(); !isCopy {
		t.Error("the page holds its whole batch")
	}
}

func TestShrunkenPageDoesNotReferToItsBatch(t *testing.T) {
	f := newFakes(t)
	f.add(t, 1)
	req := &request{Options: Options{MaxBytes: 1 << 20, records: 10}, encoding: v1.Encoding_DATA}
	page := &protoPage{req: req, ticket: admission.Internal()}
	page.Reset(time.Time{})
	page.shrink(1 << 10)
	if _, err := page.Add(&f.batches[0], 0); err != nil {
		t.Fatal(err)
	}
	clear(f.batches[0].Data)
	if value := page.out.GetRecords()[0].GetValue().GetData(); string(value) != "0" {
		t.Errorf("after its buffer was reused, the record has the value %q", value)
	}
}
