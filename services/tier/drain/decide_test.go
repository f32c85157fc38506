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
		"full disk":            {situation{watched: minTrial, needsSpace: true}, outOfSpace},
		"full disk, new drain": {situation{watched: minTrial - 1, needsSpace: true}, ""},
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
