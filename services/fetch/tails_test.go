package fetch

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

const remoteRanges = 16

// primaries are the brokers 2 and 3. Each range has three committed records, and one more.
type primaries struct {
	*fakes
	rounds   int
	onlyEnds bool
	hung     storage.BrokerID
	isLocal  bool // this broker watches every range, and follows it
	// onlyGrown, if not nil, is the only segment whose new end its stream has pushed.
	onlyGrown *metadata.Segment
}

func newPrimaries(t *testing.T) (*primaries, *Service) {
	f, uid := &fakes{machine: metadata.New(storage.CurrentLevel), committed: 3, written: 4}, storage.TopicUID{1}
	f.apply(t, &metadata.InitVnode{
		Cluster: storage.ClusterID{1}, RingVersion: 1, Arcs: []metadata.Arc{{Last: ^uint64(0)}},
	})
	f.apply(t, &metadata.CreateTopic{
		Nonce: metadata.Nonce{1}, UID: uid, Name: "t", InitialRanges: remoteRanges, Time: 1,
	})
	for i, r := range f.topic.Owners() {
		f.apply(t, &metadata.OpenSegment{
			TopicName: "t", Topic: uid, Range: r.ID, Nonce: metadata.Nonce{2, byte(i)}, Header: []byte("h"), Time: 1,
			Replicas: []storage.BrokerID{storage.BrokerID(2 + i%2)}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1,
		})
	}
	f.add(t, 3)
	f.add(t, 1)
	p, s := &primaries{fakes: f}, f.service()
	s.deps.Tails = p
	return p, s
}

func (p *primaries) ReadTails(
	_ context.Context, open []*metadata.Segment, from []storage.Offset, maxBytes, _ int, _ bool,
) ([]wire.End, [][]reader.Batch) {
	p.rounds++
	if p.hung != 0 {
		<-time.After(wire.ReadTimeout)
	}
	ends, batches := make([]wire.End, len(open)), make([][]reader.Batch, len(open))
	for i, seg := range open {
		if seg.Primary() == p.hung {
			ends[i].Err = storage.ErrUnavailable
			continue
		}
		ends[i].Committed = p.committed
		if !p.onlyEnds && maxBytes > 0 && p.committed.Holds(from[i]) {
			batches[i] = p.batches[:1]
		}
	}
	return ends, batches
}

func (p *primaries) IsStreamed(*metadata.Segment) bool { return p.onlyGrown != nil }

func (p *primaries) Grown(seg *metadata.Segment, at storage.Offset) bool {
	return p.fakes.Grown(seg, at) && (p.onlyGrown == nil || seg.ID == p.onlyGrown.ID)
}

func (p *primaries) FindLocalEnd(_ *metadata.Segment, from storage.Offset) (storage.End, bool) {
	return p.committed, p.isLocal && p.committed.Holds(from)
}

// ReadBelow is a follower, which also has the uncommitted record.
func (p *primaries) ReadBelow(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, end storage.End, most int, alloc func(int) []byte,
) ([]reader.Batch, storage.End, error) {
	return (&fakes{batches: p.batches, written: p.written, committed: end}).Read(ctx, seg, from, most, alloc)
}

func TestPageOfManyRangesTakesOneRoundAndNoWatch(t *testing.T) {
	for _, onlyEnds := range []bool{false, true} {
		p, s := newPrimaries(t)
		p.onlyEnds = onlyEnds
		page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", WaitMs: 60_000})
		if n := len(page.GetRecords()); n != 3*remoteRanges || p.rounds != 1 || p.reads+len(p.watchers) > 0 {
			t.Errorf("%d records in %d rounds, %d reads and %d watches: %v", n, p.rounds, p.reads, len(p.watchers), err)
		}
	}
}

// Other callers must see their own acknowledged writes, of which a watch may not know yet.
func TestOnlyTheLongPollOfAGroupTakesItsEndsFromWatches(t *testing.T) {
	ofGroup := Part{Cursor: func(frontier.Frontier, int) (string, error) { return "cursor", nil }}
	for name, c := range map[string]struct {
		part   Part
		waitMS int32
		rounds int
	}{"long poll of a group": {ofGroup, 60_000, 0}, "group": {ofGroup, 0, 1}, "long poll": {Part{}, 60_000, 1}} {
		p, s := newPrimaries(t)
		p.isLocal = true
		from := metadata.Lineage{Topic: p.topic}.Beginning()
		page, err := s.Page(t.Context(), p.topic, from, &v1.FetchRequest{Topic: "t", WaitMs: c.waitMS}, c.part)
		if n := len(page.GetRecords()); n != 3*remoteRanges || p.rounds != c.rounds || p.reads > 0 {
			t.Errorf("%s: got %d records in %d rounds and %d reads (%v), want %d in %d rounds",
				name, n, p.rounds, p.reads, err, 3*remoteRanges, c.rounds)
		}
	}
}

func TestLongPollTakesAllRecordsOfAPrimaryThatItAsks(t *testing.T) {
	p, s := newPrimaries(t)
	p.onlyGrown, s.deps.Replicas = p.topic.Owners()[0].Open, p
	page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", WaitMs: 60_000})
	if n, want := len(page.GetRecords()), 3*remoteRanges/2; n != want || p.rounds != 1 {
		t.Errorf("got %d records in %d rounds (%v), want the %d of one primary in one round", n, p.rounds, err, want)
	}
}

func TestLongPollOfManyRangesWatchesBeforeItWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, s := newPrimaries(t)
		p.committed = 0
		records := make(chan int, 1)
		go func() {
			page, _ := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", WaitMs: 60_000})
			records <- len(page.GetRecords())
		}()
		synctest.Wait()
		p.committed = 3
		if len(p.watchers) > 0 {
			p.watchers[0].Wake()
		}
		synctest.Wait()
		if woken, n := len(records) > 0, <-records; !woken || n != 3*remoteRanges {
			t.Errorf("woken: %v, with %d records", woken, n)
		}
	})
}

func TestHungPrimaryHidesNeitherOtherRangesNorItself(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, s := newPrimaries(t)
		p.hung = 2
		page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t"})
		if n := len(page.GetRecords()); n != 3*remoteRanges/2 || p.rounds != 1 {
			t.Fatalf("%d records in %d rounds: %v", n, p.rounds, err)
		}
		if _, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Cursor: page.GetCursor()}); err == nil {
			t.Error("the unreadable ranges gave an empty page")
		}
	})
}

func TestGatheredBatchesAreReserved(t *testing.T) {
	p, s := newPrimaries(t)
	controller := admission.New(admission.Config{}, admission.Deps{})
	ctx, ticket, err := controller.Admit(t.Context(), admission.Call{Limit: storage.LimitRequest, ResponseCost: 1})
	if err != nil {
		t.Fatal(err)
	}
	b := &pageBuilder{
		opts: Options{MaxBytes: defaultBytes}, sink: &scanSink{},
		ticket: ticket, buffers: ticket, memory: ticket.BeginPage(p.topic.UID),
	}
	b.reset(ctx)
	s.gatherTails(ctx, p.topic, new(metadata.Lineage{Topic: p.topic}.Beginning()), 0, remoteRanges, b)
	if got, want := int(controller.Reserved()["responses"]), remoteRanges*len(p.batches[0].Data); got != want {
		t.Errorf("%d bytes are reserved, want %d", got, want)
	}
}
