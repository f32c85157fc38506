package coordinator

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/segments/replica"
	"github.com/malachilog/malachi/storage"
)

func TestWrongTimeIsNotPassedToTheNextSegment(t *testing.T) {
	inv.Covers(t, "INV-T12")
	const day = 24 * time.Hour
	now := time.Unix(1e9, 0)
	at := func(d time.Duration) storage.Time { return storage.Time(now.Add(d).UnixNano()) }
	for name, c := range map[string]struct {
		clocks
		last, want time.Duration
	}{
		"tolerated skew":            {clocks{now, now, true}, time.Minute, time.Minute},
		"corrected clock":           {clocks{now, now, true}, day, 0},
		"coordinator is ahead":      {clocks{now.Add(day), now, true}, -time.Hour, 0},
		"coordinator is behind":     {clocks{now.Add(-day), now, true}, -time.Hour, 0},
		"behind without a majority": {clocks{now.Add(-day), now.Add(-day), false}, 0, 0},
	} {
		if got := c.chooseTime(at(c.last)); got != at(c.want) {
			t.Errorf("%s: the time is %v ahead, want %v", name, time.Duration(got-at(0)), c.want)
		}
	}
}

func TestSegmentWithWrongAppendTimesIsSealed(t *testing.T) {
	now := time.Unix(1e9, 0)
	for _, c := range []struct {
		age, ahead        time.Duration
		hasMajority, want bool
	}{
		{time.Hour, time.Second, true, false},
		{time.Hour, time.Hour, true, true},
		{time.Hour, -time.Hour, true, true},
		{time.Hour, time.Hour, false, false},
		{time.Second, time.Hour, true, false},
	} {
		opened := now.Add(-c.age)
		load := replica.Load{Opened: opened, Created: storage.Time(opened.Add(c.ahead).UnixNano())}
		if got := (clocks{now, now, c.hasMajority}).isMisdated(load); got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}

func TestTimesFallIfTheClocksAgree(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &Coordinator{deps: newWorld(t, brokerA).coordinator().deps}
		c.deps.AgreedTime = func() (time.Time, bool) { return time.Now(), true }
		last := storage.Time(time.Now().Add(time.Hour).UnixNano())
		if got := c.readClocks().chooseTime(last); got >= last {
			t.Errorf("got the time %d, want one before %d", got, last)
		}
	})
}
