package broker

import (
	"context"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/storage"
)

// timeMarksTimeout limits how long one topic, or its bucket, delays the others.
const timeMarksTimeout = time.Minute

// indexTimestamps extends the timestamp indexes of the topics that this broker coordinates.
func (b *Broker) indexTimestamps(ctx context.Context) {
	b.tier.Topics.ScanLoop(ctx, func(ctx context.Context, t *metadata.Topic) storage.Time {
		next := storage.Never // each command makes its topic due again
		if !b.tier.Topics.Leads(t.UID) || t.IsStaging() {
			return next
		}
		ctx, cancel := context.WithTimeout(ctx, timeMarksTimeout)
		defer cancel()
		for _, r := range t.Ranges() {
			cmd, err := b.pages.PlanTimeMarks(ctx, t, r)
			if cmd != nil {
				_, err = b.cp.Tier(ctx, cmd)
			}
			if err != nil { // searches stay exact, and other jobs report unreadable segments
				b.log.DebugContext(ctx, "failed to index timestamps; will retry", "topic", t.Name, "error", err)
				next = workqueue.Again
			}
		}
		return next
	}, nil, nil)
}
