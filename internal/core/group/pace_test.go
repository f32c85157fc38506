package group

import (
	"testing"
	"time"
)

func TestPagesGrowToWhatFitsInTheSession(t *testing.T) {
	const session = 30 * time.Second
	for name, c := range map[string]struct {
		perPage, perRecord time.Duration
		afterEviction      bool
		want               int
	}{
		"fast":                       {want: fullPage},
		"40 ms for a record":         {perRecord: 40 * time.Millisecond, want: 257},
		"5 s for a record":           {perRecord: 5 * time.Second, afterEviction: true, want: 3},
		"half a session per record":  {perRecord: session / 2, afterEviction: true, want: 2},
		"a long pause between polls": {perPage: 20 * time.Second, afterEviction: true, want: fullPage},
	} {
		g := &Group{Positions: []Position{{Owner: MemberID{1}, CrashState: CrashState{Interrupted: c.afterEviction}}}}
		var pace Pace
		now := time.Unix(1e9, 0)
		for range 50 {
			size := pace.ChoosePageSize(g, MemberID{1})
			took := c.perPage + time.Duration(size)*c.perRecord
			if took > session {
				t.Fatalf("%s: a page of %d records takes %v, want at most %v", name, size, took, session)
			}
			pace = pace.Issue(size, now.UnixMilli())
			now = now.Add(took)
			pace = pace.Measure(now.UnixMilli(), uint32(session.Milliseconds()))
		}
		if got := pace.ChoosePageSize(g, MemberID{1}); got != c.want {
			t.Errorf("%s: got pages of %d records, want %d", name, got, c.want)
		}
	}
}

func TestPageSizeAfterUnusualPages(t *testing.T) {
	const now = 1_000_000
	for name, c := range map[string]struct {
		records int
		took    time.Duration
		want    uint32
	}{
		"an empty page says nothing":           {0, 20 * time.Second, 200},
		"a few fast records prove little":      {2, time.Millisecond, 200},
		"a few slow records shrink the page":   {2, 4 * time.Second, 6},
		"heartbeats permit full pages":         {200, time.Minute, fullPage},
		"the clock of another broker is ahead": {1, -time.Minute, 200},
	} {
		pace := Pace{Limit: 200, FastestMS: 30}.Issue(c.records, now).Measure(now+c.took.Milliseconds(), 30_000)
		if pace.Limit != c.want {
			t.Errorf("%s: got a limit of %d, want %d", name, pace.Limit, c.want)
		}
	}
}
