package diskspace

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/tiering"
)

func TestOnlySegmentsThatCanLeaveTheDiskAreSealedForSpace(t *testing.T) {
	for name, c := range map[string]struct {
		policy  tiering.Policy
		uploads space.Uploads
		want    bool
	}{
		"no bucket":       {tiering.Policy{Tiering: true}, space.Current, false},
		"tiering is off":  {tiering.Policy{Bucket: "b"}, space.Current, false},
		"a bucket":        {tiering.Policy{Tiering: true, Bucket: "b"}, space.Backlogged, true},
		"an outage":       {tiering.Policy{Tiering: true, Bucket: "b"}, space.Stalled, false},
		"a delay":         {tiering.Policy{Tiering: true, Bucket: "b", Delay: time.Hour}, space.Current, false},
		"a size limit":    {tiering.Policy{RetentionBytes: tiering.Max(uint64(1))}, space.Stalled, true},
		"short retention": {tiering.Policy{RetentionAge: tiering.Max(time.Second)}, space.Current, true},
		"long retention":  {tiering.Policy{RetentionAge: tiering.Max(time.Hour)}, space.Current, false},
	} {
		if isReclaimable(c.policy, c.uploads, time.Minute) {
			t.Errorf("%s: an unresolved policy causes a seal", name)
		}
		c.policy.Resolved = true
		if got := isReclaimable(c.policy, c.uploads, time.Minute); got != c.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}
