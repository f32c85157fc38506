package diskspace

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func TestBacklogIsStalledOnlyWithoutProgress(t *testing.T) {
	const now, long = 100 * stallTime, 2 * stallTime
	for name, c := range map[string]struct {
		uploaded, sealed storage.Time
		delay            time.Duration
		want             space.Uploads
	}{
		"not due":        {now - long, now - long, time.Hour, space.Current},
		"just sealed":    {now - long, now - 1, 0, space.Backlogged},
		"moving backlog": {now - 1, now - long, 0, space.Backlogged},
		"no progress":    {now - long, now - long, 0, space.Stalled},
	} {
		var b backlog
		b.addRange(&metadata.Range{Sealed: []*metadata.Segment{
			{Object: &metadata.Object{Time: c.uploaded}},
			{State: metadata.SegmentSealed, End: 1, SealTime: c.sealed},
		}}, c.delay)
		if got := b.judge(now); got != c.want {
			t.Errorf("%s: got %d, want %d", name, got, c.want)
		}
	}
}
