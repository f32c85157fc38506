package fetch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/timeindex"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/tiering/coldread"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// fakes stand for metadata and replicas: one topic of one range with one open segment.
type fakes struct {
	topic     *metadata.Topic
	committed storage.End
	broken    error        // what Committed answers instead
	rolls     func() error // the same of Read, each time
	written   storage.End
	readErr   error
	timeAt    storage.Offset // what copies say of every time
	watchers  []tasks.Waker
	batches   []reader.Batch
	machine   *metadata.Machine
	reads     int
	quiet     bool            // the primary has said that there is no more
	fresh     *metadata.Topic // what a linearizable read gives, if not the same
}

// apply gives a command to the machine, and takes the topic as it is then.
func (f *fakes) apply(t *testing.T, c metadata.Command) {
	t.Helper()
	b, err := metadata.Encode(c)
	if err != nil {
		t.Fatal(err)
	}
	r, err := f.machine.Apply(b)
	if err != nil || r.Outcome != metadata.OutcomeOK {
		t.Fatalf("%T: got %+v, %v; want OutcomeOK", c, r, err)
	}
	if topic, outcome := f.machine.View().Topic("t"); outcome == metadata.OutcomeOK {
		f.topic = topic
	}
}

func (f *fakes) CachedTopic(name string) (*metadata.Topic, bool) {
	return f.topic, f.topic != nil && name == f.topic.Name
}
func (f *fakes) CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error) {
	if f.topic == nil {
		return nil, metadata.ErrNotApplied
	}
	return f.topic, nil
}
func (f *fakes) CheckContact(string) error { return nil }
func (f *fakes) ReadTopic(context.Context, string) (*metadata.Topic, error) {
	if f.topic == nil {
		return nil, storage.ErrUnavailable
	}
	f.topic = cmp.Or(f.fresh, f.topic) // a linearizable read updates the cache
	return f.topic, nil
}
func (f *fakes) Changed(storage.TopicUID) (<-chan struct{}, func()) { return nil, func() {} }
func (f *fakes) Committed(context.Context, *metadata.Segment) (storage.End, error) {
	return f.committed, f.broken
}

func (f *fakes) ReadEnds(ctx context.Context, open []*metadata.Segment) wire.Ends {
	end, err := f.Committed(ctx, open[0])
	ends := wire.Ends{}
	for _, seg := range open {
		ends[seg.ID] = wire.End{Committed: end, Err: err}
	}
	return ends
}
func (f *fakes) Latest(context.Context, *metadata.Segment) (storage.End, error) {
	return f.committed, f.broken
}
func (*fakes) ReadTimes(context.Context, *metadata.Segment) (timeindex.Marks, error) { return nil, nil }

func (f *fakes) OffsetAt(context.Context, *metadata.Segment, storage.Time) (storage.Offset, error) {
	return f.timeAt, f.readErr
}
func (f *fakes) Watch(_ *metadata.Segment, _ storage.End, c tasks.Waker) func() {
	f.watchers = append(f.watchers, c)
	return func() {}
}
func (f *fakes) Grown(*metadata.Segment, storage.Offset) bool { return !f.quiet }
func (f *fakes) Read(
	_ context.Context, seg *metadata.Segment, from storage.Offset, _ int, _ func(int) []byte,
) (out []reader.Batch, limit storage.End, err error) {
	f.reads++
	limit = seg.End
	if seg.State == metadata.SegmentOpen {
		limit, err = f.committed, f.broken
	}
	if err == nil && f.rolls != nil {
		err = f.rolls()
	}
	if err == nil {
		err = f.readErr
	}
	if err != nil || !limit.Holds(from) {
		return out, limit, err
	}
	for _, b := range f.batches {
		if len(out) > 0 && b.Header.Base != out[len(out)-1].Header.End().Next() {
			break
		}
		if b.Header.End() > storage.EndBefore(from) && b.Header.End() <= min(limit, f.written) {
			out = append(out, b)
		}
	}
	return out, limit, nil
}

func newFakes(t *testing.T) *fakes {
	t.Helper()
	f := &fakes{machine: metadata.New(storage.CurrentLevel)}
	f.apply(t, &metadata.InitVnode{
		Cluster: storage.ClusterID{1}, RingVersion: 1, Arcs: []metadata.Arc{{First: 0, Last: ^uint64(0)}},
	})
	f.apply(t, &metadata.CreateTopic{
		Nonce: metadata.Nonce{1}, UID: storage.TopicUID{1}, Name: "t", InitialRanges: 1, Time: 1,
	})
	f.apply(t, &metadata.OpenSegment{
		TopicName: "t", Topic: storage.TopicUID{1}, Range: storage.RangeID{Topic: storage.TopicUID{1}},
		Nonce: metadata.Nonce{2}, Replicas: []storage.BrokerID{1}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1,
		Header: []byte("h"), Time: 1,
	})
	return f
}

// add puts a batch of n records into the segment; committed and written follow by hand.
func (f *fakes) add(t *testing.T, n int) {
	t.Helper()
	base := storage.Offset(0)
	if len(f.batches) > 0 {
		base = f.batches[len(f.batches)-1].Header.End().Next()
	}
	var b batch.Builder
	for i := range n {
		if err := b.Add(&batch.Record{Value: fmt.Appendf(nil, "%d", int(base)+i)}, 0); err != nil {
			t.Fatal(err)
		}
	}
	f.addBatch(t, &b, base)
}

func (f *fakes) addBatch(t *testing.T, b *batch.Builder, base storage.Offset) {
	t.Helper()
	raw, err := b.Build(nil, batch.Options{})
	if err != nil {
		t.Fatal(err)
	}
	batch.Stamp(raw, base, 1, storage.Slice{})
	h, err := batch.ParseHeader(raw)
	if err != nil {
		t.Fatal(err)
	}
	f.batches = append(f.batches, reader.Batch{Header: h, Data: raw})
}

func (f *fakes) service() *Service {
	return New(Deps{
		Topics: f, Replicas: f, Blocked: func(storage.RangeID) string { return "votes" }, Closing: make(chan struct{}),
	})
}

func reasonOf(err error) v1.Reason {
	_, _, d, _ := rpc.Describe(err)
	return d.GetReason()
}

// TestBlockedRangeIsAnError: what can't be read now is UNAVAILABLE within the deadline, never an
// empty page and never a hang.
func TestBlockedRangeIsAnError(t *testing.T) {
	inv.Covers(t, "INV-C1", "INV-C10")
	for _, wait := range []int32{0, 500, 60_000} {
		synctest.Test(t, func(t *testing.T) {
			f := newFakes(t)
			f.broken = storage.ErrStaleRoute
			began := time.Now()
			page, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "t", WaitMs: wait})
			if err == nil || reasonOf(err) != v1.Reason_RANGE_BLOCKED {
				t.Fatalf("wait %d: %v, %v", wait, page, err)
			}
			if took, most := time.Since(began), time.Duration(wait)*time.Millisecond+grace; took > most {
				t.Errorf("wait %d: it took %v", wait, took)
			}
		})
	}
}

// powerless has a broker 2 whose machine is off: a call to it takes a second.
type powerless struct{ *fakes }

func (f powerless) Read(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, most int, alloc func(int) []byte,
) ([]reader.Batch, storage.End, error) {
	if seg.Primary() != 2 {
		return f.fakes.Read(ctx, seg, from, most, alloc)
	}
	select {
	case <-time.After(time.Second):
	case <-ctx.Done():
	}
	return nil, 0, fmt.Errorf("broker 2 does not answer: %w", storage.ErrUnavailable)
}

// An unresponsive broker delays a fetch once, however many ranges it has.
func TestOneBrokerIsWaitedForOnce(t *testing.T) {
	inv.Covers(t, "INV-C14")
	synctest.Test(t, func(t *testing.T) {
		f := &fakes{machine: metadata.New(storage.CurrentLevel)}
		f.apply(t, &metadata.InitVnode{
			Cluster: storage.ClusterID{1}, RingVersion: 1, Arcs: []metadata.Arc{{First: 0, Last: ^uint64(0)}},
		})
		f.apply(t, &metadata.CreateTopic{
			Nonce: metadata.Nonce{1}, UID: storage.TopicUID{1}, Name: "t", InitialRanges: 16, Time: 1,
		})
		for i, r := range f.topic.Owners() {
			primary := storage.BrokerID(2)
			if i == 15 {
				primary = 1
			}
			f.apply(t, &metadata.OpenSegment{
				TopicName: "t", Topic: storage.TopicUID{1}, Range: r.ID, Nonce: metadata.Nonce{2, byte(i)},
				Replicas: []storage.BrokerID{primary}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1,
				Header: []byte("h"), Time: 1,
			})
		}
		f.add(t, 3)
		f.committed, f.written = 3, 3
		s := f.service()
		s.deps.Replicas = powerless{f}
		began := time.Now()
		page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t"})
		if took := time.Since(began); err != nil || len(page.GetRecords()) != 3 || took > 2*time.Second {
			t.Errorf("after %v: %v, %v", took, page, err)
		}
	})
}

func TestSegmentRollDoesNotAffectLongPoll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFakes(t)
		began := time.Now()
		f.rolls = func() error {
			if past := time.Since(began); past >= 30*time.Second && past < 32*time.Second {
				return storage.ErrStaleRoute
			}
			return nil
		}
		page, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "t", WaitMs: 60_000})
		if took := time.Since(began); err != nil || len(page.GetRecords()) != 0 || took != time.Minute {
			t.Errorf("after %v: %v, %v", took, page, err)
		}
	})
}

// The error is final only if the current metadata still has the object and no replica can return.
func TestMissingObjectIsFinalError(t *testing.T) {
	inv.Covers(t, "INV-C3")
	with := func(t *testing.T, attempt uint32) *fakes {
		f := newFakes(t)
		f.topic.Owners()[0].Open.Object = &metadata.Object{
			Attempt: attempt, Location: &metadata.Location{Bucket: "dir:/b"},
		}
		f.committed = 5
		f.readErr = &coldread.Missing{Key: "the-key", Why: objectstore.ErrNotFound}
		return f
	}
	for name, c := range map[string]struct {
		edit func(t *testing.T, f *fakes)
		want v1.Reason
	}{
		"missing": {func(*testing.T, *fakes) {}, v1.Reason_DATA_CORRUPT},
		"replaced": {func(t *testing.T, f *fakes) {
			f.fresh = with(t, 2).topic
			f.rolls = func() error {
				if f.topic == f.fresh { // only the old object is missing
					return storage.ErrUnavailable
				}
				return nil
			}
		}, v1.Reason_RANGE_BLOCKED},
		"a copy is away": {func(_ *testing.T, f *fakes) {
			f.readErr = errors.Join(storage.ErrUnavailable, f.readErr)
		}, v1.Reason_RANGE_BLOCKED},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := with(t, 1)
			c.edit(t, f)
			_, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "t"})
			if err == nil || reasonOf(err) != c.want {
				t.Fatalf("%s: %v, want %v", name, err, c.want)
			}
			if reported := strings.Contains(err.Error(), "the-key") &&
				strings.Contains(err.Error(), "dir:/b"); c.want == v1.Reason_DATA_CORRUPT && !reported {
				t.Errorf("%s: object and bucket are not named: %v", name, err)
			}
		})
	}
}

// TestCommittedButNotWritten: a record that is committed and not yet in the file is waited for, not
// left out.
func TestCommittedButNotWritten(t *testing.T) {
	inv.Covers(t, "INV-C8")
	synctest.Test(t, func(t *testing.T) {
		f := newFakes(t)
		f.add(t, 2)
		f.add(t, 2)
		f.committed = 2
		got := make(chan *v1.FetchResponse, 1)
		go func() {
			page, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "t"})
			if err != nil {
				t.Error(err)
			}
			got <- page
		}()
		synctest.Wait()
		if len(got) > 0 {
			t.Fatal("it answered before the record was in the file")
		}
		f.written = 4 // the follower has given both, but only the first is committed
		for _, c := range f.watchers {
			c.Wake()
		}
		if page := <-got; len(page.GetRecords()) != 2 {
			t.Errorf("%d records: an uncommitted record was read, or a committed one left out", len(page.GetRecords()))
		}
	})
}

// TestTailIsClaimedOnlyWhenKnown: not while metadata or the primary do not answer, and not where
// records follow.
func TestTailIsClaimedOnlyWhenKnown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFakes(t)
		s := f.service()
		page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", WantAtTail: true})
		if err != nil || page.AtTail == nil || !page.GetAtTail() {
			t.Errorf("an empty topic: %v, %v", page, err)
		}
		if page, err = s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t"}); err != nil || page.AtTail != nil {
			t.Errorf("reported without a request: %v, %v", page, err)
		}
		f.add(t, 1)
		f.committed, f.written = 1, 1
		if page, err = s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", WantAtTail: true}); err != nil ||
			page.AtTail != nil || len(page.GetRecords()) != 1 {
			t.Errorf("with a record: %v, %v", page, err)
		}
		f.broken = storage.ErrStaleRoute
		if _, err := s.GetCursor(t.Context(),
			&v1.GetCursorRequest{
				Topic: "t", Start: &v1.StartPosition{At: &v1.StartPosition_Latest{Latest: true}},
			}); reasonOf(err) != v1.Reason_RANGE_BLOCKED {
			t.Errorf("latest without the primary's answer: %v", err)
		}
	})
}

func TestCursorWorksOnBrokerBehindSplit(t *testing.T) {
	f := newFakes(t)
	before := f.topic
	f.apply(t, &metadata.ReplaceRanges{
		TopicName: "t", Topic: only.Range.Topic, Ranges: []storage.RangeID{only.Range}, Seals: []*metadata.SealSegment{{
			TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{3},
			Holders: []storage.BrokerID{1}, Time: 2, Reason: metadata.SealSplit}},
	})
	after := f.topic
	cursor, err := f.service().GetCursor(t.Context(), &v1.GetCursorRequest{Topic: "t"})
	if err != nil {
		t.Fatal(err)
	}
	f.topic, f.fresh = before, after
	if _, err := f.service().Fetch(t.Context(), &v1.FetchRequest{
		Topic: "t", Cursor: cursor.GetCursor(), End: cursor.GetCursor(),
	}); err != nil {
		t.Error(err)
	}
	f.topic, f.fresh = before, before
	if _, err := f.service().Fetch(t.Context(),
		&v1.FetchRequest{Topic: "t", Cursor: cursor.GetCursor()}); reasonOf(err) != v1.Reason_UNKNOWN_RANGE {
		t.Errorf("of ranges that the topic does not have: %v", err)
	}
}

func TestLatestUsesCurrentMetadata(t *testing.T) {
	inv.Covers(t, "INV-C13")
	f := newFakes(t)
	f.fresh = f.topic
	behind := newFakes(t)
	behind.apply(t, &metadata.SealSegment{
		TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{3}, End: 2, DataBytes: 50,
		Digest: 1, Holders: []storage.BrokerID{1}, Time: 2, Reason: metadata.SealSize,
	})
	f.topic, f.committed = behind.topic, 9
	at := &v1.StartPosition{At: &v1.StartPosition_Latest{Latest: true}}
	place, err := f.service().GetCursor(t.Context(), &v1.GetCursorRequest{Topic: "t", Start: at})
	if err != nil {
		t.Fatal(err)
	}
	if got, err := frontier.Parse(place.GetCursor(), only.Range.Topic); err != nil || got.Positions[0].Offset != 9 {
		t.Errorf("the end is at %+v, %v", got.Positions, err)
	}
}

// Uncommitted records on the primary may be discarded and their offsets reused.
func TestTimeSeekStopsAtCommittedEnd(t *testing.T) {
	f := newFakes(t)
	f.add(t, 3)
	f.add(t, 3)
	f.committed, f.written, f.timeAt = 3, 6, 6
	s := f.service()
	page, err := s.Fetch(t.Context(), &v1.FetchRequest{
		Topic: "t",
		Start: &v1.StartPosition{At: &v1.StartPosition_Time{Time: timestamppb.New(time.Now().Add(-time.Second))}},
	})
	if err != nil || len(page.GetRecords()) != 0 {
		t.Fatal(page, err)
	}
	f.committed = 6
	if page, err = s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Cursor: page.GetCursor()}); err != nil ||
		len(page.GetRecords()) != 3 {
		t.Errorf("what was committed since: %v, %v", page, err)
	}
}

func TestBeyondEndNamesTheNearestCursor(t *testing.T) {
	f := newFakes(t)
	f.add(t, 5)
	f.committed, f.written = 5, 5
	s := f.service()
	page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t"})
	if err != nil || len(page.GetRecords()) != 5 {
		t.Fatal(page, err)
	}
	f.committed, f.written = 3, 3 // another cluster of the same name, a forged cursor, a lost disk
	_, err = s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Cursor: page.GetCursor()})
	var e *rpc.Error
	if !errors.As(err, &e) || e.Reason != v1.Reason_BEYOND_END || e.Metadata["nearest_cursor"] == "" {
		t.Fatalf("beyond the end: %v", err)
	}
	if page, err := s.Fetch(t.Context(),
		&v1.FetchRequest{Topic: "t", Cursor: e.Metadata["nearest_cursor"]}); err != nil || len(page.GetRecords()) != 0 {
		t.Errorf("the nearest cursor: %v, %v", page, err)
	}
}

// TestPagesCutBatches: pages smaller than a batch give each record once; RAW gives whole batches
// and says what to skip.
func TestPagesCutBatches(t *testing.T) {
	inv.Covers(t, "INV-C9")
	f := newFakes(t)
	f.add(t, 7)
	f.add(t, 3)
	f.committed, f.written = 10, 10
	s := f.service()
	whole, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t"})
	if err != nil || len(whole.GetRecords()) != 10 {
		t.Fatal(whole, err)
	}
	ids := map[string]bool{}
	cursor, next := "", 0
	for next < 10 {
		page, err := s.Fetch(t.Context(), &v1.FetchRequest{
			Topic: "t", Cursor: cursor, MaxRecords: 4, Encoding: v1.Encoding_TEXT,
		})
		if err != nil || len(page.GetRecords()) == 0 {
			t.Fatal(page, err)
		}
		for _, r := range page.GetRecords() {
			if r.GetValue().GetText() != fmt.Sprint(next) {
				t.Fatalf("record %s where %d is due", r.GetValue().GetText(), next)
			}
			if id := r.GetId(); id != whole.GetRecords()[next].GetId() || ids[id] {
				t.Errorf("record %d has the id %q, read before as %q", next, id, whole.GetRecords()[next].GetId())
			}
			ids[r.GetId()] = true
			next++
		}
		if next == 4 {
			raw, err := s.Fetch(t.Context(), &v1.FetchRequest{
				Topic: "t", Cursor: page.GetCursor(), Encoding: v1.Encoding_RAW,
			})
			if err != nil || len(raw.GetBatches()) != 2 || raw.GetBatches()[0].GetSkipRecords() != 4 ||
				raw.GetBatches()[1].GetSkipRecords() != 0 {
				t.Fatalf("RAW from the middle of a batch: %v, %v", raw, err)
			}
		}
		cursor = page.GetCursor()
	}
}

// Records before the corrupt batch are delivered first.
func TestCorruptBatchIsReported(t *testing.T) {
	f := newFakes(t)
	f.add(t, 1)
	f.committed, f.written = 1, 1
	f.batches[0].Data[len(f.batches[0].Data)-1] ^= 1
	if _, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "t"}); reasonOf(err) != v1.Reason_DATA_CORRUPT {
		t.Errorf("a flipped bit: %v", err)
	}
	f.readErr = fmt.Errorf("read: %w", storage.ErrDamaged)
	if _, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "t"}); reasonOf(err) != v1.Reason_DATA_CORRUPT {
		t.Errorf("a damaged replica: %v", err)
	}
}

// A long poll rereads a range only after it has grown.
func TestWaitingReaderMakesNoCalls(t *testing.T) {
	inv.Covers(t, "INV-O7")
	synctest.Test(t, func(t *testing.T) {
		f := newFakes(t)
		f.quiet = true
		if page, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "t", WaitMs: 30_000}); err != nil ||
			len(page.GetRecords()) != 0 {
			t.Fatalf("got %v, %v; want no records", page, err)
		}
		if f.reads > 1 {
			t.Errorf("it read %d times", f.reads)
		}
		over := make(chan struct{})
		go func() {
			defer close(over)
			if page, err := f.service().Fetch(t.Context(), &v1.FetchRequest{Topic: "t", WaitMs: 30_000}); err != nil ||
				len(page.GetRecords()) != 1 {
				t.Errorf("got %v, %v; want 1 record", page, err)
			}
		}()
		synctest.Wait() // it waits for the segment to grow
		f.add(t, 1)
		f.committed, f.written, f.quiet = 1, 1, false
		f.watchers[len(f.watchers)-1].Wake()
		<-over
	})
}

// Pages are limited by build time and memory, but always have at least one record.
func TestJSONPagesAreBounded(t *testing.T) {
	inv.Covers(t, "INV-O7")
	f := newFakes(t)
	const records = 5
	value := []byte("[" + strings.TrimSuffix(strings.Repeat("0,", maxValues*2/5), ",") + "]")
	var b batch.Builder
	for range records {
		if err := b.Add(&batch.Record{Value: value}, 0); err != nil {
			t.Fatal(err)
		}
	}
	f.addBatch(t, &b, 0)
	f.committed, f.written = records, records
	cursor, pages := "", []int{}
	for range records {
		page, err := f.service().Fetch(t.Context(), &v1.FetchRequest{
			Topic: "t", Cursor: cursor, Encoding: v1.Encoding_JSON, MaxBytes: maxBytes,
		})
		if err != nil {
			t.Fatal(err)
		}
		for _, r := range page.GetRecords() {
			if r.GetValue().GetJson() == nil {
				t.Errorf("given back as %.20q", r.GetValue().GetForm())
			}
		}
		cursor = page.GetCursor()
		pages = append(pages, len(page.GetRecords()))
		if len(page.GetRecords()) == 0 {
			break
		}
	}
	if fmt.Sprint(pages) != "[2 2 1 0]" {
		t.Errorf("records of the pages: %v", pages)
	}
}

// A partial page is sent before the deadline.
func TestPageEndsInTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		req := &request{Options: Options{MaxBytes: 10, records: 10}, encoding: v1.Encoding_TEXT, batchVersion: 1}
		b := &protoPage{req: req, ticket: admission.Internal()}
		b.Reset(time.Now().Add(10 * time.Second))
		for _, c := range []struct {
			after time.Duration
			takes bool
		}{{6 * time.Second, true}, {0, false}} {
			<-time.After(c.after)
			if ok, err := b.reserveValues(0); ok != c.takes || err != nil {
				t.Errorf("with %d records, %v: %v", b.records, ok, err)
			}
			b.records++
		}
		if !b.Full() {
			t.Error("the page did not stop")
		}
	})
}

// The fetch ignores later records and does not wait at the end.
func TestFetchStopsAtRequestedEnd(t *testing.T) {
	f := newFakes(t)
	f.add(t, 4)
	f.committed, f.written = 4, 4
	s := f.service()
	latest := &v1.StartPosition{At: &v1.StartPosition_Latest{Latest: true}}
	end, err := s.GetCursor(t.Context(), &v1.GetCursorRequest{Topic: "t", Start: latest})
	if err != nil {
		t.Fatal(err)
	}
	f.add(t, 3)
	f.committed, f.written = 7, 7
	for _, encoding := range []v1.Encoding{v1.Encoding_TEXT, v1.Encoding_RAW} {
		page, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", End: end.GetCursor(), Encoding: encoding})
		if err != nil || len(page.GetRecords())+4*len(page.GetBatches()) != 4 {
			t.Fatalf("%s: got %v, %v; want 4 records", encoding, page, err)
		}
		f.broken = storage.ErrStaleRoute // no read is needed
		page, err = s.Fetch(t.Context(), &v1.FetchRequest{
			Topic: "t", Cursor: page.GetCursor(), End: end.GetCursor(), WantAtTail: true, WaitMs: 60_000,
		})
		if err != nil || !page.GetAtTail() || len(page.GetRecords()) != 0 {
			t.Errorf("%s, at the end: %v, %v", encoding, page, err)
		}
		f.broken = nil
		if page, err = s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Cursor: page.GetCursor()}); err != nil ||
			len(page.GetRecords()) != 3 {
			t.Errorf("%s, behind it: %v, %v", encoding, page, err)
		}
	}
	if _, err := s.Fetch(t.Context(),
		&v1.FetchRequest{Topic: "t", End: "x"}); reasonOf(err) != v1.Reason_INVALID_CURSOR {
		t.Errorf("an end that is no cursor: %v", err)
	}
}

// grownReplicas signals each watch at once, as for a segment that has records past the position.
type grownReplicas struct{ *fakes }

func (grownReplicas) Watch(_ *metadata.Segment, _ storage.End, c tasks.Waker) func() {
	c.Wake()
	return func() {}
}

func TestBlockedFetchDoesNotSpin(t *testing.T) {
	inv.Covers(t, "INV-C10")
	synctest.Test(t, func(t *testing.T) {
		f := newFakes(t)
		f.rolls = func() error {
			if f.reads > int(blockedGrace/time.Millisecond) {
				t.Fatal("the fetch reads more than once per millisecond")
			}
			return storage.ErrUnavailable
		}
		s := f.service()
		s.deps.Replicas = grownReplicas{f}
		if _, err := s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t"}); reasonOf(err) != v1.Reason_RANGE_BLOCKED {
			t.Error(err)
		}
	})
}
