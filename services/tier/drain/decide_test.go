package drain

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

func TestDrainIsGivenUpOnlyForTimeSpaceOrPolicy(t *testing.T) {
	inv.Covers(t, "INV-B10")
	for name, c := range map[string]struct {
		in   situation
		want string
	}{
		"within the limit":     {situation{leads: true, watched: time.Hour - 1, trustsClock: true}, ""},
		"at the limit":         {situation{leads: true, watched: time.Hour}, outOfTime},
		"not the coordinator":  {situation{watched: time.Hour, isUntiered: true}, ""},
		"just restarted":       {situation{leads: true, isPastDeadline: true, trustsClock: true}, ""},
		"wrong clock":          {situation{leads: true, watched: minTrial, isPastDeadline: true}, ""},
		"full disk":            {situation{watched: minTrial, shortFor: minShortage, freesSpace: true}, outOfSpace},
		"full disk, new drain": {situation{watched: minTrial - 1, shortFor: minShortage, freesSpace: true}, ""},
		"brief shortage":       {situation{watched: minTrial, shortFor: minShortage - 1, freesSpace: true}, ""},
		"nothing to gain":      {situation{watched: minTrial, shortFor: minTrial}, ""},
		"tiering off":          {situation{leads: true, isUntiered: true}, notTiered},
		"restarted a while ago": {
			situation{leads: true, watched: minTrial, isPastDeadline: true, trustsClock: true}, outOfTime,
		},
	} {
		c.in.limit = time.Hour
		if got := c.in.findReasonToGiveUp(); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

const reserve = 1000

// diskWith returns a disk with so many free bytes, including its reserve.
func diskWith(free uint64) disk {
	return disk{free: free - min(free, reserve), toFree: 3*reserve - min(free, 3*reserve)}
}

func TestDiskThatEvictionKeepsAtItsLimitIsNotShort(t *testing.T) {
	inv.Covers(t, "INV-B10")
	for free, want := range map[uint64]bool{0: true, reserve: true, 2499: true, 2500: false, 2999: false, 9000: false} {
		if got := diskWith(free).isShort(); got != want {
			t.Errorf("%d free bytes with a reserve of %d are a shortage: got %v, want %v", free, reserve, got, want)
		}
	}
	if (disk{}).isShort() {
		t.Error("a disk whose space is unknown is short, want it not to be")
	}
}

func TestLargestDrainsAreGivenUpFirstAndOnlyForAGain(t *testing.T) {
	for name, c := range map[string]struct {
		free, bytes uint64
		all         backlog
		want        bool
	}{
		"small":                      {reserve + 800, 99, backlog{99, 1}, false},
		"large":                      {reserve + 800, 100, backlog{100, 1}, true},
		"largest of a small backlog": {reserve + 800, 50, backlog{99, 50}, false},
		"small beside a large one":   {reserve + 800, 99, backlog{9000, 2}, false},
		"one of many equal ones":     {reserve + 800, 1, backlog{100, 100}, true},
		"small on a full disk":       {reserve, 1, backlog{1, 1}, true},
	} {
		if got := diskWith(c.free).isWorthDiscarding(c.bytes, c.all); got != c.want {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}

func TestBacklogHasTheLatestShareOfEachDrain(t *testing.T) {
	s := New(Deps{})
	first, second := &drain{Service: s}, &drain{Service: s}
	first.setShare(backlog{10, 1})
	second.setShare(backlog{5, 1})
	if got, want := first.setShare(backlog{7, 1}), (backlog{12, 2}); got != want {
		t.Errorf("after a drain has shrunk, got %+v, want %+v", got, want)
	}
	if got, want := first.setShare(backlog{}), (backlog{5, 1}); got != want {
		t.Errorf("after a drain has ended, got %+v, want %+v", got, want)
	}
}
