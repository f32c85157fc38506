package fetch

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/window"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// liveLog is a service with windows, on a range that grows while feeds follow it. Its methods
// return when all feeds have reacted.
type liveLog struct {
	*fakes
	t *testing.T
	s *Service

	mu      sync.Mutex
	lookups int // of the topic: each pass of a reader makes one
}

func withLiveLog(t *testing.T, windowBytes int, test func(*testing.T, *liveLog)) {
	synctest.Test(t, func(t *testing.T) {
		l := &liveLog{fakes: newFakes(t), t: t}
		l.s = New(Deps{
			Self: 1, Topics: l, Replicas: l, Blocked: func(storage.RangeID) string { return "votes" },
			Admission: admission.New(admission.Config{}, admission.Deps{}), WindowBytes: windowBytes,
		})
		var running sync.WaitGroup
		running.Go(func() { l.s.Run(t.Context()) })
		t.Cleanup(running.Wait)
		test(t, l)
	})
}

func (l *liveLog) CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lookups++
	return l.topic, nil
}

func (l *liveLog) ReadTopic(context.Context, string) (*metadata.Topic, error) {
	return l.CachedActiveTopic(only.Range.Topic)
}

func (l *liveLog) Watch(seg *metadata.Segment, beyond storage.End, c tasks.Waker) func() {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.fakes.Watch(seg, beyond, c)
}

func (l *liveLog) Read(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(int) []byte,
) ([]reader.Batch, storage.End, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.fakes.Read(ctx, seg, from, maxBytes, alloc)
}

// change edits the fakes without waking a reader.
func (l *liveLog) change(edit func()) {
	synctest.Wait()
	l.mu.Lock()
	defer l.mu.Unlock()
	edit()
}

// commit adds a batch of records, each written as KEY=VALUE, without waking a reader.
func (l *liveLog) commit(records ...string) {
	var b batch.Builder
	for _, text := range records {
		key, value, _ := strings.Cut(text, "=")
		r := batch.Record{Key: []byte(key), Value: []byte(value)}
		if err := b.Add(&r, storage.PositionOfKey(r.Key)); err != nil {
			l.t.Fatal(err)
		}
	}
	l.change(func() {
		l.addBatch(l.t, &b, l.committed.Next())
		l.committed += storage.End(len(records))
		l.written = l.committed
	})
}

func (l *liveLog) write(records ...string) {
	l.commit(records...)
	l.change(func() {
		for _, w := range l.watchers {
			w.Wake()
		}
		l.watchers = nil
	})
	synctest.Wait()
}

func (*liveLog) passTime(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

func (l *liveLog) cursorAt(offset storage.Offset) string {
	f := frontier.Frontier{Topic: l.topic.UID, Positions: []frontier.Position{{Range: only.Range, Offset: offset}}}
	cursor, err := f.Token()
	if err != nil {
		l.t.Fatal(err)
	}
	return cursor
}

// poll is one long poll from an offset.
func (l *liveLog) poll(f *v1.Filter, from storage.Offset) *v1.FetchResponse {
	req := &v1.FetchRequest{Topic: "t", Filter: f, Cursor: l.cursorAt(from), WaitMs: 1000}
	page, err := l.s.Fetch(l.t.Context(), req)
	if err != nil {
		l.t.Fatal(err)
	}
	return page
}

func filterKey(key string) *v1.Filter {
	return &v1.Filter{Key: &v1.Payload{Form: &v1.Payload_Text{Text: key}}}
}

func filterPrefix(prefix string) *v1.Filter { return &v1.Filter{KeyPrefix: filterKey(prefix).Key} }

// joinValues returns the gaps and the values of a page as one text.
func joinValues(page *v1.FetchResponse) (text string) {
	for _, gap := range page.GetGaps() {
		text += "(" + gap.GetKind().String() + ")"
	}
	for _, r := range page.GetRecords() {
		text += string(r.GetValue().GetData())
	}
	return text
}

// follower is a stream, and the gate of its call.
type follower struct {
	fakecluster.Caller
	stall chan struct{} // if not nil, the client accepts no page until it is closed
	got   string
	last  *v1.FetchResponse
	err   error

	charged atomic.Int64
}

func (f *follower) Charge(bytes int) { f.charged.Add(int64(bytes)) }

func (f *follower) Admit(ctx context.Context, _ admission.Call) (context.Context, admission.Pass, error) {
	return ctx, f, nil
}

func (*follower) Terms() admission.Terms                       { return admission.Terms{Flow: admission.Reads} }
func (*follower) Authorize(context.Context, access.Need) error { return nil }

func (l *liveLog) follow(req *v1.SubscribeRequest) *follower {
	f := &follower{}
	ctx, ticket, err := admission.New(admission.Config{}, admission.Deps{Gate: f}).
		Admit(l.t.Context(), admission.Call{Limit: storage.LimitRequest, ResponseCost: 1, Stream: true})
	if err != nil {
		l.t.Fatal(err)
	}
	req.Topic = "t"
	go func() {
		f.err = l.s.stream(ctx, req, 0, func(page *v1.FetchResponse) error {
			if f.stall != nil {
				<-f.stall
			}
			f.got += joinValues(page)
			f.last = page
			ticket.Sent(ctx, len(page.GetCursor()))
			return nil
		})
	}()
	synctest.Wait()
	f.charged.Store(0)
	return f
}

func (l *liveLog) followKey(key string) *follower {
	return l.follow(&v1.SubscribeRequest{Filter: filterKey(key)})
}

func TestWriteWakesAndChargesOnlyItsRecipients(t *testing.T) {
	inv.Covers(t, "INV-E2")
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		recipients := []*follower{l.followKey("ann/1"), l.follow(&v1.SubscribeRequest{Filter: filterPrefix("ann/")})}
		countWork := func() (work [2]int) {
			l.change(func() { l.reads, l.lookups = 0, 0 })
			l.write("ann/1=a", "ann="+strings.Repeat("x", 100_000))
			l.change(func() { work = [2]int{l.reads, l.lookups} })
			return work
		}
		alone := countWork()
		var others []*follower
		for i := range 50 {
			key := fmt.Sprint("ann/1", i)
			others = append(others, l.followKey(key), l.follow(&v1.SubscribeRequest{Filter: filterPrefix(key)}))
			go l.s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Filter: filterKey(key), WaitMs: 60_000})
		}
		if crowded := countWork(); crowded != alone {
			t.Errorf("a write takes %v reads and passes, and %v beside other feeds", alone, crowded)
		}
		l.passTime(3 * defaultHeartbeat)
		for _, f := range recipients {
			if f.got != "aa" || f.charged.Load() != 2*admission.MinCharge {
				t.Errorf("a recipient has %q, for %d bytes", f.got, f.charged.Load())
			}
		}
		isAffected := func(f *follower) bool { return f.got != "" || f.charged.Load() > 0 || f.err != nil }
		if slices.ContainsFunc(others, isAffected) {
			t.Error("the feed of another key has a record, a charge or an error")
		}
	})
}

func TestFrequentHeartbeatsAreCharged(t *testing.T) {
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		f := l.follow(&v1.SubscribeRequest{Filter: filterKey("ann"), HeartbeatMs: 1000})
		l.passTime(3 * time.Second)
		if f.charged.Load() != 3*admission.MinCharge {
			t.Errorf("three heartbeats cost %d bytes", f.charged.Load())
		}
	})
}

// A service without windows is the oracle. The small window has evicted most of the records.
func TestFeedEqualsScanFromEveryCursor(t *testing.T) {
	inv.Covers(t, "INV-E1")
	withContains := filterPrefix("a")
	withContains.Contains = filterKey("1").Key
	readAll := func(s *Service, req *v1.FetchRequest) (all []string) {
		for {
			page, err := s.Fetch(context.Background(), req)
			if err != nil || page.GetCursor() == req.GetCursor() {
				return append(all, req.GetCursor(), fmt.Sprint(err))
			}
			req.Cursor = page.GetCursor()
			if len(page.GetRecords())+len(page.GetBatches()) > 0 {
				all = append(all, fmt.Sprint(page.GetRecords(), page.GetBatches()))
			}
		}
	}
	for _, windowBytes := range []int{5000, 0} {
		withLiveLog(t, windowBytes, func(t *testing.T, l *liveLog) {
			l.followKey("idle")
			for i := range 4 {
				l.write(fmt.Sprint("a=", i), "b=1", fmt.Sprint("ab=", i), "a=1")
				l.write("b=2")
			}
			scan := New(Deps{Self: 1, Topics: l, Replicas: l})
			for _, f := range []*v1.Filter{filterKey("a"), filterPrefix("a"), filterKey(""), withContains} {
				for _, encoding := range []v1.Encoding{v1.Encoding_TEXT, v1.Encoding_RAW} {
					for from := range l.committed.Next() + 1 {
						newRequest := func() *v1.FetchRequest {
							return &v1.FetchRequest{
								Topic: "t", Filter: f, Encoding: encoding, Cursor: l.cursorAt(from),
								MaxRecords: int32(from % 3), WaitMs: 1,
							}
						}
						got, want := readAll(l.s, newRequest()), readAll(scan, newRequest())
						if !slices.Equal(got, want) {
							t.Fatalf("%v from offset %d:\n got %v\nwant %v", f, from, got, want)
						}
					}
				}
			}
			if l.s.MeasureWindows().FromWindows == 0 {
				t.Error("no record came from the window")
			}
		})
	}
}

func TestFetchSeesAcknowledgedWritesThatTheWindowLacks(t *testing.T) {
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		l.followKey("idle")
		l.write("ann=a")
		l.commit("ann=b", "bob="+strings.Repeat("x", 100_000))
		if page := l.poll(filterKey("ann"), 0); joinValues(page) != "ab" || page.GetScannedBytes() > 100 {
			t.Errorf("the page has %q, for %d bytes", joinValues(page), page.GetScannedBytes())
		}
	})
}

func TestNewWindowHasTheRecentRecords(t *testing.T) {
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		l.write("ann=a", "bob=b")
		if f := l.followKey("ann"); f.got != "a" || l.s.MeasureWindows().FromLog > 0 {
			t.Errorf("the feed has %q: %+v", f.got, l.s.MeasureWindows())
		}
	})
}

func TestWindowClosesAfterItsLastFeed(t *testing.T) {
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		l.write("ann=a")
		l.poll(filterKey("ann"), 0)
		during := l.s.MeasureWindows()
		l.passTime(window.Retention + expiryInterval)
		if after := l.s.MeasureWindows(); during.Bytes == 0 || after.Open != 0 || after.Bytes != 0 {
			t.Errorf("with a feed: %+v; later: %+v", during, after)
		}
	})
}

func TestStalledFeedsDelayNoOtherFeed(t *testing.T) {
	inv.Covers(t, "INV-E3")
	const windowBytes = 10_000
	withLiveLog(t, windowBytes, func(t *testing.T, l *liveLog) {
		resume, stalled := make(chan struct{}), make([]*follower, 1000)
		for i := range stalled {
			stalled[i] = l.followKey("ann")
			l.change(func() { stalled[i].stall = resume })
		}
		healthy, want := l.followKey("ann"), ""
		for i := range 30 {
			l.write(fmt.Sprint("ann=", i))
			want += fmt.Sprint(i)
			if bytes := l.s.MeasureWindows().Bytes; healthy.got != want || bytes > windowBytes {
				t.Errorf("after record %d, the healthy feed has %q, and the window %d bytes", i, healthy.got, bytes)
			}
		}
		close(resume)
		synctest.Wait()
		if i := slices.IndexFunc(stalled, func(f *follower) bool { return f.got != want }); i >= 0 {
			t.Errorf("a feed that was stalled has %q", stalled[i].got)
		}
	})
}

func TestSmallRecordsFromAWindowCountAgainstTheResponses(t *testing.T) {
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		const budget, messageBytes = 256 << 10, 500
		ctx, _, err := admission.New(admission.Config{ResponseBytes: budget}, admission.Deps{}).
			Admit(t.Context(), admission.Call{Limit: storage.LimitRequest, ResponseCost: 2})
		if err != nil {
			t.Fatal(err)
		}
		l.followKey("bob") // opens the window
		l.write(slices.Repeat([]string{"a=1"}, defaultRecords)...)
		page, err := l.s.Fetch(ctx, &v1.FetchRequest{Topic: "t", Filter: filterKey("a"), WaitMs: 1000})
		n := len(page.GetRecords())
		if n == 0 || n*messageBytes > budget {
			t.Fatalf("a budget of %d bytes holds %d records: %v", budget, n, err)
		}
		rest, err := l.s.Fetch(t.Context(), &v1.FetchRequest{Topic: "t", Filter: filterKey("a"), Cursor: page.Cursor})
		if got := n + len(rest.GetRecords()); got != defaultRecords {
			t.Errorf("both pages have %d records: %v", got, err)
		}
	})
}

func TestFeedContinuesWhileClientsHoldAllResponseMemory(t *testing.T) {
	inv.Covers(t, "INV-E3")
	withLiveLog(t, 1<<20, func(t *testing.T, l *liveLog) {
		call := admission.Call{Limit: storage.LimitRequest, ResponseCost: 5}
		ctx, _, err := l.s.deps.Admission.Admit(t.Context(), call)
		if err != nil {
			t.Fatal(err)
		}
		var page *v1.FetchResponse
		go func() {
			page, err = l.s.Fetch(ctx, &v1.FetchRequest{Topic: "t", Filter: filterKey("ann"), WaitMs: 1000})
		}()
		synctest.Wait()
		for i := range 1000 {
			stalled := l.s.deps.Admission.Background(fmt.Sprint("client ", i))
			held := stalled.BeginPage(l.topic.UID)
			for size := 1 << 20; size > 0; size /= 2 {
				stalled.ReserveResponse(size)
			}
			held.End()
		}
		l.write("ann=a", "bob="+strings.Repeat("x", 500_000)) // more than the budget of the fillers, too
		if joinValues(page) != "a" {
			t.Errorf("the feed has %q: %v", joinValues(page), err)
		}
	})
}

func (l *liveLog) seal() {
	l.apply(l.t, &metadata.SealSegment{
		TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{3}, End: l.committed,
		DataBytes: 500, Digest: 1, Holders: []storage.BrokerID{1}, Time: 2, Reason: metadata.SealSize,
	})
}

// finishPass simulates a compaction pass, which has replaced the log by a batch of other records.
func (l *liveLog) finishPass(records ...string) {
	l.change(func() {
		l.topic = new(*l.topic)
		l.topic.Compaction.Finished++
		l.batches, l.committed = nil, 0
	})
	l.commit(records...)
}

// replaceSegment simulates a pass that has rewritten the sealed segment, and has not finished.
func (l *liveLog) replaceSegment(records ...string) {
	l.change(func() {
		sealed := l.topic.Range(only.Range).Sealed
		details := sealed[0].Details()
		details.Compacted = &compaction.Segment{Pass: l.topic.Compaction.NextAttempt()}
		sealed[0] = sealed[0].With(details)
		l.batches, l.committed = nil, 0
	})
	l.commit(records...)
}

// The filler is not told of these changes, as if it were stuck in a read.
func TestWindowServesNoDeletedRecord(t *testing.T) {
	inv.Covers(t, "INV-E4")
	for want, remove := range map[string]func(*liveLog){
		"b": func(l *liveLog) { l.finishPass("bob=", "ann=b") },
		"rewritten": func(l *liveLog) {
			l.change(l.seal)
			l.replaceSegment("bob=", "ann=rewritten")
		},
		"(TRIMMED)b": func(l *liveLog) {
			l.change(l.seal)
			l.change(func() { l.apply(l.t, &metadata.TrimRange{TopicName: "t", Range: only.Range, Before: 1}) })
		},
		"(LOST)a": func(l *liveLog) {
			l.change(l.seal)
			l.change(func() {
				l.batches = l.batches[:1]
				l.apply(l.t, &metadata.ResolveSegment{
					TopicName: "t", Topic: only.Range.Topic, Segment: only, Nonce: metadata.Nonce{4}, LostFrom: 1,
					DataBytes: 200, Digest: 2, Time: 3,
				})
			})
		},
	} {
		withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
			l.followKey("idle")
			l.write("ann=a")
			l.write("ann=b")
			remove(l)
			if got := joinValues(l.poll(filterKey("ann"), 0)); got != want {
				t.Errorf("the page has %q, want %q", got, want)
			}
		})
	}
}

func TestPurgeEmptiesTheWindowAndKeepsItsFeeds(t *testing.T) {
	inv.Covers(t, "INV-E4")
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		f := l.followKey("bob")
		l.write("ann=private")
		l.finishPass("ann=")
		l.s.PurgeWindows(l.topic)
		left := l.s.MeasureWindows().Bytes
		l.write("bob=b")
		if left != 0 || f.got != "b" {
			t.Errorf("the window has kept %d bytes, and the feed has %q", left, f.got)
		}
	})
}

func TestParkedFeedGetsTheGap(t *testing.T) {
	inv.Covers(t, "INV-E1", "INV-C4")
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		f, lost := l.followKey("ann"), batch.Lost(0, 3, 1, 200)
		h, err := batch.ParseHeader(lost)
		if err != nil {
			t.Fatal(err)
		}
		l.change(func() { l.batches, l.committed = []reader.Batch{{Header: h, Data: lost}}, 3 })
		l.write("bob=b")
		l.write("ann=a")
		if f.got != "(LOST)a" {
			t.Errorf("the feed has %q", f.got)
		}
	})
}

func TestBlockedWindowReportsItsErrorAndKeepsItsRecords(t *testing.T) {
	inv.Covers(t, "INV-C1")
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		f := l.followKey("ann")
		l.write("ann=a")
		l.change(func() { l.broken = storage.ErrUnavailable })
		l.write("ann=b")
		l.passTime(defaultHeartbeat)
		if reasonOf(f.err) != v1.Reason_RANGE_BLOCKED {
			t.Errorf("instead of a heartbeat, the feed has the error %v", f.err)
		}
		l.change(func() { l.broken, l.timeAt = nil, 2 }) // a new window would find no recent records
		l.passTime(2 * pollInterval)
		if got := l.followKey("ann").got; got != "ab" || l.s.MeasureWindows().FromLog > 0 {
			t.Errorf("after the failover, a feed has %q: %+v", got, l.s.MeasureWindows())
		}
	})
}

func TestCorruptBatchStopsOnlyTheFeedsThatNeedIt(t *testing.T) {
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		earlier := l.followKey("ann")
		l.commit("ann=a")
		l.change(func() { l.batches[0].Data[len(l.batches[0].Data)-1]++ })
		later := l.follow(&v1.SubscribeRequest{Filter: filterKey("ann"), Cursor: l.cursorAt(1)})
		l.write("ann=b")
		l.write("ann=c")
		if earlier.got != "" || earlier.err == nil || later.got != "bc" {
			t.Errorf("one feed has %q and the error %v, and the later feed has %q", earlier.got, earlier.err, later.got)
		}
	})
}

func TestCursorBeyondTheEndDoesNotMoveTheWindow(t *testing.T) {
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		wrong := l.follow(&v1.SubscribeRequest{Filter: filterKey("bob"), Cursor: l.cursorAt(100)})
		f := l.followKey("ann")
		l.write("ann=a")
		if reasonOf(wrong.err) != v1.Reason_BEYOND_END || f.got != "a" {
			t.Errorf("the wrong cursor has the error %v, and the other feed has %q", wrong.err, f.got)
		}
	})
}

func TestFeedOutlastsAPanicOfItsWindow(t *testing.T) {
	withLiveLog(t, 0, func(t *testing.T, l *liveLog) {
		l.s.deps.Supervisor = jobs.NewSupervisor(jobs.Config{}, jobs.Deps{Logger: slog.New(slog.DiscardHandler)})
		f := l.followKey("ann")
		l.change(func() {
			l.rolls = func() error {
				l.rolls = nil
				panic("injected")
			}
		})
		l.write("ann=a")
		l.passTime(pollInterval)
		if reports := l.s.deps.Supervisor.ListJobs(); f.got != "a" || len(reports) != 1 || reports[0].Panics != 1 {
			t.Errorf("the feed has %q, and the supervisor reports %v", f.got, reports)
		}
	})
}
