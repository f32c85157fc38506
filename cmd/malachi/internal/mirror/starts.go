package mirror

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/kafka/source"
)

// startsInterval is long, because each trim writes a manifest.
const startsInterval = 5 * time.Minute

// trim moves log starts. It reports a refusal once, since deletion protection is meant to cause it.
func (c *clusters) trim(ctx context.Context, topic, uid string, starts map[int32]int64) error {
	if len(starts) == 0 {
		return nil
	}
	_, err := session.CallWithTimeout(ctx, c.here, layoutTimeout, "trim topic", c.here.Admin().TrimTopic,
		&v1.TrimTopicRequest{Topic: topic, Uid: uid, BeforeKafkaOffsets: starts, BucketOptional: true})
	code := exit.Code(err)
	if code == exit.Conflict || code == exit.Denied {
		c.log.tell("topic "+topic+" keeps records that the source has deleted", exit.Message(err))
		return nil
	}
	return err
}

// copyStartsOnce deletes the records that the source has deleted. Like the source, it does not wait
// for groups: one that has moved here loses only the records that it would have lost there.
func (r *runner) copyStartsOnce(ctx context.Context) {
	var parts []*part
	var partitions []source.Partition
	r.view(func() {
		for p := range r.allParts() {
			if p.at.Leader != source.NoLeader {
				parts = append(parts, p)
				partitions = append(partitions, p.at)
			}
		}
	})
	bounds := r.source.ReadBounds(ctx, partitions)
	// Offsets are listed by name, so the topics' IDs are checked afterwards.
	cluster, err := r.source.Describe(ctx, nil)
	if err != nil {
		r.log.warn(ctx, "log starts are not copied yet", err)
		return
	}
	starts := map[*topic]map[int32]int64{}
	r.view(func() {
		for i, p := range parts {
			isHigher := bounds[i].Err == nil && bounds[i].Start > p.start
			if !isHigher || !p.machine.CanTrim(bounds[i].Start) || !isSource(cluster, p.topic, p.owner.origin) {
				continue
			}
			if starts[p.owner] == nil {
				starts[p.owner] = map[int32]int64{}
			}
			starts[p.owner][p.number] = bounds[i].Start
		}
	})
	topics := slices.Collect(maps.Keys(starts))
	each.Run(len(topics), concurrency, func(i int) {
		t := topics[i]
		r.log.warn(ctx, "the log starts of topic "+t.name+" are not copied yet", r.trimIfCopying(ctx, t, starts[t]))
	})
}

// trimIfCopying takes starts that were read before the call. TrimTopic accepts a promoted topic,
// so this check keeps a purge of the source after the promotion from reaching the topic.
func (r *runner) trimIfCopying(ctx context.Context, t *topic, starts map[int32]int64) error {
	found, err := r.listMirrors(ctx, t.name)
	if err != nil {
		return err
	}
	if len(found) == 0 || found[0].GetOrigin().GetState() != v1.TopicMirror_COPYING {
		return nil
	}
	return r.trim(ctx, t.name, t.uid, starts)
}
