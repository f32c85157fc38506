package groups

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	rangereader "github.com/malachilog/malachi/storage/rangelog/reader"
)

// written is a segment with one record in each batch, and counts how often it is read.
type written struct {
	fetch.Replicas
	t       *testing.T
	mu      sync.Mutex
	batches []rangereader.Batch
	reads   int
}

func (w *written) add(at time.Time) {
	w.t.Helper()
	w.mu.Lock()
	defer w.mu.Unlock()
	var b batch.Builder
	if err := b.Add(&batch.Record{Value: []byte("v")}, 0); err != nil {
		w.t.Fatal(err)
	}
	raw, err := b.Build(nil, batch.Options{})
	if err != nil {
		w.t.Fatal(err)
	}
	batch.Stamp(raw, storage.Offset(len(w.batches)), storage.Time(at.UnixNano()), storage.Slice{})
	h, err := batch.ParseHeader(raw)
	if err != nil {
		w.t.Fatal(err)
	}
	w.batches = append(w.batches, rangereader.Batch{Header: h, Data: raw})
}

func (w *written) Committed(context.Context, *metadata.Segment) (storage.End, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return storage.EndBefore(storage.Offset(len(w.batches))), nil
}

func (w *written) ReadEnds(ctx context.Context, open []*metadata.Segment) wire.Ends {
	end, err := w.Committed(ctx, open[0])
	ends := wire.Ends{}
	for _, seg := range open {
		ends[seg.ID] = wire.End{Committed: end, Err: err}
	}
	return ends
}

func (w *written) Read(
	_ context.Context, _ *metadata.Segment, from storage.Offset, _ int, _ func(int) []byte,
) ([]rangereader.Batch, storage.End, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.reads++
	return w.batches[min(int(from), len(w.batches)):], storage.EndBefore(storage.Offset(len(w.batches))), nil
}

func (w *written) looks() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.reads
}

// Lags appear shortly after the first request and follow new writes. An idle group causes no reads.
func TestLagsAreCounted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, s := newCluster(t, 1)
		w := &written{t: t}
		s.deps.Fetch, s.deps.Now = fetch.New(fetch.Deps{Topics: c, Replicas: w}), time.Now
		(&reader{c: c, s: s}).poll()
		c.apply(&metadata.OpenSegment{
			TopicName: "orders", Topic: topic, Range: storage.RangeID{Topic: topic}, Nonce: metadata.Nonce{2},
			Replicas: []storage.BrokerID{1}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Header: []byte("h"),
			Time: 1,
		})
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go s.RunLagLoop(ctx)
		look := func(want ...Lag) {
			t.Helper()
			s.Lags()
			synctest.Wait()
			if got := s.Lags(); !slices.Equal(got, want) {
				t.Errorf("%+v, want %+v", got, want)
			}
		}
		look(Lag{"orders", "bills", 0, 0, 0, 1, nil})
		w.add(time.Now())
		w.add(time.Now())
		<-time.After(lagInterval + time.Millisecond)
		look(Lag{"orders", "bills", 2, lagInterval, 0, 1, nil})
		reads := w.looks()
		<-time.After(lagInterval)
		look(Lag{"orders", "bills", 2, 2 * lagInterval, 0, 1, nil})
		if now := w.looks(); now != reads || reads == 0 {
			t.Errorf("read %d times, and %d before", now, reads)
		}
	})
}

func TestLagIsCountedAgainOnlyAfterAChange(t *testing.T) {
	c, s := newCluster(t, 1)
	w, id := &written{t: t}, metadata.GroupID{Topic: storage.TopicUID{2}, Name: "g"}
	s.deps.Fetch = fetch.New(fetch.Deps{Topics: c, Replicas: w})
	c.apply(&metadata.CreateTopic{Nonce: metadata.Nonce{5}, UID: id.Topic, Name: "k", InitialRanges: 1, Partitions: 1})
	commit := func(next int64) {
		change := group.Change{Kind: group.Store, Offsets: group.Offsets{{Next: next}}}
		c.apply(&metadata.ChangeGroups{Changes: []metadata.GroupChange{
			{TopicName: "k", Topic: id.Topic, Group: "g", Change: change},
		}})
	}
	var seen map[metadata.GroupID]*lagReport
	expect := func(after string, wantCounted bool, records uint64) {
		t.Helper()
		before := seen[id]
		seen = s.measureAllLags(t.Context(), seen)
		if counted, got := seen[id] != before, s.Lags(); counted != wantCounted || len(got) != 1 ||
			got[0].Records != records {
			t.Errorf("after %s: counted %v, lags %+v", after, counted, got)
		}
	}
	commit(0)
	expect("the first commit", true, 0)
	c.openSegment(storage.RangeID{Topic: id.Topic}, 0, 0)
	expect("a change of the topic", true, 0)
	expect("no change", false, 0)
	w.add(c.now)
	expect("a write", true, 1)
	expect("no change of a backlog", false, 1)
	c.apply(&metadata.PutKafkaGroup{Name: "g", Record: classic.Record{Stamp: 1, Generation: 1}})
	expect("a rebalance", true, 1)
	commit(1)
	expect("a commit", true, 0)
}

// stalled is a segment whose records cannot be read.
type stalled struct{ *written }

func (stalled) Read(
	ctx context.Context, _ *metadata.Segment, _ storage.Offset, _ int, _ func(int) []byte,
) ([]rangereader.Batch, storage.End, error) {
	<-ctx.Done()
	return nil, 0, ctx.Err()
}

func TestLagFollowsWritesWhileReadsHang(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, s := newCluster(t, 1)
		w := &written{t: t}
		s.deps.Fetch, s.deps.Now = fetch.New(fetch.Deps{Topics: c, Replicas: stalled{w}}), time.Now
		(&reader{c: c, s: s}).poll()
		c.openSegment(storage.RangeID{Topic: topic}, 0, 0)
		go s.RunLagLoop(t.Context())
		s.Lags()
		synctest.Wait()
		for i, wait := range []time.Duration{lagInterval + time.Second, ageReadTimeout + maxLagInterval} {
			w.add(time.Now())
			<-time.After(wait)
			if got := s.Lags(); len(got) != 1 || got[0].Records != uint64(i+1) {
				t.Errorf("after %d records: %+v", i+1, got)
			}
		}
	})
}

func TestGroupsWithMembersComeFirst(t *testing.T) {
	c, s := newCluster(t, 1)
	s.deps.Fetch = fetch.New(fetch.Deps{Topics: c, Replicas: &written{t: t}})
	(&reader{c: c, s: s}).poll()
	reset := group.Change{Kind: group.Reset, Start: []frontier.Position{{Range: storage.RangeID{Topic: topic}}}}
	c.apply(&metadata.ChangeGroups{Changes: []metadata.GroupChange{
		{TopicName: "orders", Topic: topic, Group: "abandoned", Change: reset},
	}})
	if got := s.listCoordinated(); len(got) != 2 || got[0].Name != "bills" {
		t.Errorf("got %+v, want 2 results and Name bills", got)
	}
}

func TestAgeOfEvictedRecordsComesFromTheMetadata(t *testing.T) {
	evicted := &metadata.Segment{State: metadata.SegmentSealed, End: storage.EndBefore(10), SealTime: 77}
	lag := &lagReport{total: fetch.Backlog{Records: 5}}
	lag.noteStart(&metadata.Range{Sealed: []*metadata.Segment{evicted}, SealedEnd: evicted.End}, 5)
	lag.estimateAge(nil, time.Now())
	if lag.needsRead() || lag.chooseOldest().UnixNano() != 77 {
		t.Errorf("got %+v, want not needsRead and UnixNano 77", lag)
	}
}

func TestLagsDoNotFreezeAfterAPanic(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, s := newCluster(t, 1)
		s.lags.latest.Store(&[]Lag{{"orders", "bills", 0, 0, 0, 1, nil}})
		s.Lags()
		s.deps.Records = nil // causes the panic
		if panics.Catch(func() { s.RunLagLoop(t.Context()) }) == nil {
			t.Fatal("the loop has not panicked")
		}
		if got := s.Lags(); got != nil {
			t.Errorf("outdated lags are still reported: %+v", got)
		}
	})
}

// partlyDown has the same records in each range, but one range is unavailable.
type partlyDown struct {
	*written
	down storage.RangeID
}

func (p partlyDown) ReadEnds(ctx context.Context, open []*metadata.Segment) wire.Ends {
	ends := p.written.ReadEnds(ctx, open)
	ends[storage.SegmentID{Range: p.down}] = wire.End{Err: storage.ErrUnavailable}
	return ends
}

func (p partlyDown) Read(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, n int, alloc func(int) []byte,
) ([]rangereader.Batch, storage.End, error) {
	if seg.ID.Range == p.down {
		return nil, 0, storage.ErrUnavailable
	}
	return p.written.Read(ctx, seg, from, n, alloc)
}

func TestLagIsReportedWhileARangeIsUnavailable(t *testing.T) {
	c, s := newCluster(t, 2)
	w := &written{t: t}
	(&reader{c: c, s: s}).poll()
	ranges := c.machine.View().TopicByUID(topic).Owners()
	for _, r := range ranges {
		c.openSegment(r.ID, 0, 0)
	}
	outage := partlyDown{w, ranges[0].ID}
	var seen map[metadata.GroupID]*lagReport
	for i, step := range []struct {
		replicas fetch.Replicas
		records  uint64
	}{{outage, 0 + 1}, {w, 2 + 2}, {outage, 2 + 3}, {outage, 2 + 4}, {w, 5 + 5}} {
		w.add(c.now.Add(-time.Hour))
		s.deps.Fetch = fetch.New(fetch.Deps{
			Topics: c, Replicas: step.replicas, Blocked: func(storage.RangeID) string { return "" },
		})
		seen = s.measureAllLags(t.Context(), seen)
		want := []Lag{{"orders", "bills", step.records, time.Hour, 0, 1, nil}}
		if got := s.Lags(); !slices.Equal(got, want) {
			t.Errorf("step %d: %+v, want %+v", i, got, want)
		}
	}
}
