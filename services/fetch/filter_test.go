package fetch

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

func textPayload(s string) *v1.Payload { return &v1.Payload{Form: &v1.Payload_Text{Text: s}} }

// slowReplicas returns one batch per read, after a delay, and counts the reads of each range.
type slowReplicas struct {
	*fakes
	delay time.Duration

	mu      sync.Mutex
	byRange map[storage.RangeID]int
}

func (r *slowReplicas) Read(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, most int, alloc func(int) []byte,
) ([]reader.Batch, storage.End, error) {
	select {
	case <-time.After(r.delay):
	case <-ctx.Done():
		return nil, 0, storage.ErrUnavailable
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.byRange[seg.ID.Range]++
	got, limit, err := r.fakes.Read(ctx, seg, from, most, alloc)
	return got[:min(1, len(got))], limit, err
}

// newSlowTopic returns a topic whose ranges all hold the same batches of one record.
func newSlowTopic(t *testing.T, ranges, batches int, delay time.Duration) (*Service, *slowReplicas) {
	f := &fakes{machine: metadata.New(storage.CurrentLevel)}
	f.apply(t, &metadata.InitVnode{
		Cluster: storage.ClusterID{1}, RingVersion: 1, Arcs: []metadata.Arc{{First: 0, Last: ^uint64(0)}},
	})
	f.apply(t, &metadata.CreateTopic{
		Nonce: metadata.Nonce{1}, UID: storage.TopicUID{1}, Name: "t", InitialRanges: ranges, Time: 1,
	})
	for i, r := range f.topic.Owners() {
		f.apply(t, &metadata.OpenSegment{
			TopicName: "t", Topic: storage.TopicUID{1}, Range: r.ID, Nonce: metadata.Nonce{2, byte(i)},
			Replicas: []storage.BrokerID{1}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1,
			Header: []byte("h"), Time: 1,
		})
	}
	for range batches {
		f.add(t, 1)
	}
	f.committed, f.written = storage.End(batches), storage.End(batches)
	s, slow := f.service(), &slowReplicas{fakes: f, delay: delay, byRange: map[storage.RangeID]int{}}
	s.deps.Replicas = slow
	return s, slow
}

func TestKeyReadsOneRange(t *testing.T) {
	s, replicas := newSlowTopic(t, 64, 3, 0)
	key := &v1.Filter{Key: textPayload("anna")}
	page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Filter: key, WantAtTail: true})
	if err != nil || !page.GetAtTail() {
		t.Fatal(page, err)
	}
	last, err := s.ReadLast(t.Context(), &v1.ReadLastRequest{Topic: "t", Filter: key})
	if err != nil || last.GetHasOlder() || len(replicas.byRange) != 1 {
		t.Fatalf("read %d ranges: %v, %v", len(replicas.byRange), last, err)
	}
}

func TestScanThatIsCutShortAdvancesAndSaysSo(t *testing.T) {
	inv.Covers(t, "INV-K1")
	synctest.Test(t, func(t *testing.T) {
		const ranges, batches = 4, 30
		s, replicas := newSlowTopic(t, ranges, batches, maxScanTime/3)
		filter := &v1.Filter{Contains: textPayload("17")}
		found, calls := 0, 0
		forward := &v1.FetchRequest{Topic: "t", Filter: filter, WantAtTail: true}
		for done := false; !done; {
			page, err := s.Fetch(t.Context(), forward)
			if done = page.GetAtTail(); err != nil || (!done && page.GetCursor() == forward.GetCursor()) {
				t.Fatal(page, err)
			}
			if calls++; calls == ranges && len(replicas.byRange) < ranges {
				t.Errorf("only %d ranges had a turn", len(replicas.byRange))
			}
			found, forward.Cursor = found+len(page.GetRecords()), page.GetCursor()
		}
		if found != ranges || calls < batches/2 {
			t.Errorf("forwards: %d matches in %d calls", found, calls)
		}
		found, calls = 0, 0
		backward := &v1.ReadLastRequest{Topic: "t", Filter: filter}
		for more := true; more; calls++ {
			page, err := s.ReadLast(t.Context(), backward)
			if more = page.GetHasOlder(); err != nil || (more && page.GetStartCursor() == backward.GetBefore()) {
				t.Fatal(page, err)
			}
			found, backward.Before = found+len(page.GetRecords()), page.GetStartCursor()
		}
		if found != ranges || calls < batches/2 {
			t.Errorf("backwards: %d matches in %d calls", found, calls)
		}
	})
}

func TestIncompleteLookupIsUnavailable(t *testing.T) {
	inv.Covers(t, "INV-K1")
	for _, delay := range []time.Duration{time.Second, time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			s, _ := newSlowTopic(t, 1, 100, delay)
			if err := getKey(t, s); err == nil || reasonOf(err) != v1.Reason_UNAVAILABLE {
				t.Errorf("reads of %v: %v", delay, err)
			}
		})
	}
}

func TestSkippedRecordsDoNotEndALongPoll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := newSlowTopic(t, 1, 5, 0)
		req := &v1.FetchRequest{Topic: "t", Filter: &v1.Filter{Contains: textPayload("x")}, WaitMs: 5000}
		began := time.Now()
		page, err := s.Fetch(t.Context(), req)
		if err != nil || time.Since(began) != 5*time.Second || page.GetScannedBytes() == 0 {
			t.Fatalf("after %v: %v, %v", time.Since(began), page, err)
		}
		req.Cursor = page.GetCursor()
		if page, err = s.Fetch(t.Context(), req); err != nil || page.GetScannedBytes() != 0 {
			t.Errorf("the next call: %v, %v", page, err)
		}
	})
}

func TestScanIsChargedAndLimitedByTheReadRate(t *testing.T) {
	f := newFakes(t)
	for range 5 {
		f.add(t, 1000)
	}
	f.committed, f.written = 5000, 5000
	s, caller := f.service(), &fakecluster.Caller{Grants: mayRead, Rate: 1}
	r, err := s.parseRequest(t.Context(), &v1.FetchRequest{Filter: &v1.Filter{Contains: textPayload("x")}})
	if err != nil {
		t.Fatal(err)
	}
	at := metadata.Lineage{Topic: f.topic}.Beginning()
	_, err = s.fetchPage(t.Context(), caller.Ticket(t), f.topic, &at, r)
	if err != nil || at.Positions[0].Offset != 1000 || caller.Charged != len(f.batches[0].Data) {
		t.Errorf("charged %d bytes to reach %v: %v", caller.Charged, at, err)
	}
}

func TestFilterDoesNotHideADamagedBatch(t *testing.T) {
	s, f := newSlowTopic(t, 1, 1, 0)
	f.batches[0].Data[batch.HeaderSize] ^= 1
	req := &v1.FetchRequest{Topic: "t", Filter: &v1.Filter{Contains: textPayload("x")}}
	if page, err := s.Fetch(t.Context(), req); err == nil {
		t.Errorf("DATA: %v", page)
	}
	req.Encoding = v1.Encoding_RAW
	if page, err := s.Fetch(t.Context(), req); err != nil || len(page.GetBatches()) != 1 {
		t.Errorf("RAW: %v, %v", page, err)
	}
}

// One after the other, these reads would exceed the call's deadline.
func TestReadLastReadsRangesConcurrently(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := newSlowTopic(t, 256, 1, 100*time.Millisecond)
		page, err := s.ReadLast(t.Context(), &v1.ReadLastRequest{Topic: "t", Count: 10})
		if err != nil || len(page.GetRecords()) != 10 {
			t.Error(page, err)
		}
	})
}

func TestInvalidFiltersAreRefused(t *testing.T) {
	s := newFakes(t).service()
	for want, filter := range map[v1.Reason]*v1.Filter{
		v1.Reason_INVALID_ARGUMENT: {Key: &v1.Payload{}},
		v1.Reason_LIMIT_EXCEEDED:   {Headers: slices.Repeat([]*v1.Header{{Key: "h"}}, 17)},
	} {
		_, err := s.ReadLast(t.Context(), &v1.ReadLastRequest{Topic: "t", Filter: filter})
		if err == nil || reasonOf(err) != want {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}

func TestScanKeepsItsProgressWhenALaterReadFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, f := newSlowTopic(t, 1, 5, 0)
		f.rolls = func() error {
			if f.reads > 1 {
				return storage.ErrUnavailable
			}
			return nil
		}
		filter := &v1.Filter{Contains: textPayload("4")}
		last, err := s.ReadLast(t.Context(), &v1.ReadLastRequest{Topic: "t", Filter: filter})
		if err != nil || len(last.GetRecords()) != 1 || !last.GetHasOlder() {
			t.Fatal(last, err)
		}
		last, err = s.ReadLast(
			t.Context(),
			&v1.ReadLastRequest{Topic: "t", Filter: filter, Before: last.GetStartCursor()},
		)
		if err == nil {
			t.Errorf("the next ReadLast returns %v", last)
		}
		f.reads = 0
		page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Filter: filter, WantAtTail: true})
		if err != nil || page.GetAtTail() {
			t.Fatal(page, err)
		}
		page, err = s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Filter: filter, Cursor: page.GetCursor()})
		if err == nil {
			t.Errorf("the next Fetch returns %v", page)
		}
	})
}
