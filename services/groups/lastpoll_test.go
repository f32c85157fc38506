package groups

import (
	"testing"
	"testing/synctest"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// startSteadyReader returns a member of all ranges, and a function that makes its next long poll.
func startSteadyReader(t *testing.T, ranges int) (*reader, func()) {
	c, s := newCluster(t, 1)
	c.resizeTopic(ranges)
	r := &reader{c: c, s: s}
	r.poll()
	worked := r.cursor
	poll := func() {
		if _, err := r.send(&v1.PollRequest{WaitMs: 1000, Worked: worked}); err != nil {
			t.Fatal(err)
		}
	}
	poll()
	return r, poll
}

func TestNextPollAllocatesNothingForUnchangedRanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		countAllocations := func(ranges int) float64 {
			_, poll := startSteadyReader(t, ranges)
			return testing.AllocsPerRun(3, poll)
		}
		if few, many := countAllocations(2), countAllocations(256); many > few+10 {
			t.Errorf("a poll makes %.0f allocations with 2 ranges, and %.0f with 256", few, many)
		}
	})
}

func TestNextPollExaminesANewProcessedCursor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, poll := startSteadyReader(t, 2)
		poll()
		if _, err := r.send(&v1.PollRequest{WaitMs: 1000, Worked: "not a cursor"}); err == nil {
			t.Error("a poll has ignored its processed cursor, and so would not commit it")
		}
	})
}

func TestNextPollSeesChangesOfTheGroupAndTheTopic(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, _ := startSteadyReader(t, 2)
		worked := r.cursor
		countRanges := func() int {
			t.Helper()
			var out *v1.PollResponse
			for range 3 { // a new assignment takes a cursor, a commit and a release
				var err error
				out, err = r.s.Poll(t.Context(), &v1.PollRequest{
					Topic: "orders", Group: "bills", Member: r.member, Cursor: r.cursor, Worked: worked, WaitMs: 1000,
				})
				if err != nil {
					t.Fatal(err)
				}
				r.cursor = out.GetPage().GetCursor()
			}
			return len(out.GetAssignment().GetRanges())
		}
		r.c.resizeTopic(4)
		if got := countRanges(); got != 4 {
			t.Errorf("after a split, the member has %d ranges, want 4", got)
		}
		(&reader{c: r.c, s: r.s}).poll()
		if got := countRanges(); got != 2 {
			t.Errorf("after a join, the member has %d ranges, want 2", got)
		}
	})
}

func TestLastPollsAreBoundedAndExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, poll := startSteadyReader(t, 8)
		cache := &r.s.lastPolls
		if want := 8 + lastPollOverhead; cache.size != want {
			t.Fatalf("the cache has the size %d, want %d", cache.size, want)
		}
		<-time.After(lastPollLifetime)
		cache.expire()
		if cache.size != 0 || len(cache.byMember) != 0 {
			t.Errorf("after its lifetime, the cache has %d entries of size %d", len(cache.byMember), cache.size)
		}
		cache.size = cache.maxSize - 8
		poll()
		if len(cache.byMember) != 0 {
			t.Error("a full cache has taken another poll")
		}
	})
}
