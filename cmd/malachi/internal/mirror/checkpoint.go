package mirror

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/kafka/source"
)

const (
	checkpointWarning = "the groups' checkpoints are behind, so a failover would repeat more"
	// checkpointPatience is how long a checkpoint waits for a mirror before that is logged.
	checkpointPatience = 5 * time.Minute
)

// checkpoints turns copied commits into checkpoints, as copier.HasReached explains. The commits are
// by the UIDs of their topics.
type checkpoints struct {
	stored source.Commits
	// pending stays until it is reached, so that mirrors that always trail get checkpoints too.
	pending source.Commits
	// highs has the source's high watermarks by topic. They were read at readAt, after pending.
	highs  map[string][]int64
	readAt time.Time
}

func newCheckpoints() *checkpoints { return &checkpoints{stored: source.Commits{}} }

// propose makes the copied commits that are no checkpoints yet the pending ones.
func (c *checkpoints) propose(copied source.Commits) {
	c.pending, c.highs = source.Commits{}, nil
	for uid, groups := range copied {
		for name, offsets := range groups {
			if !slices.Equal(offsets, c.stored[uid][name]) {
				c.pending.Set(uid, name, offsets)
			}
		}
	}
}

// advanceCheckpoint stores the pending commits if all mirrors have caught up with them.
func (r *runner) advanceCheckpoint(ctx context.Context, c *checkpoints, copied source.Commits) error {
	if len(c.pending) == 0 {
		c.propose(copied)
	}
	if len(c.pending) == 0 {
		return nil
	}
	cluster, outputs, err := r.listOutputs(ctx)
	if err == nil && c.highs == nil {
		c.readAt = time.Now()
		c.highs, err = r.readHighs(ctx, cluster, outputs)
	}
	if err != nil {
		return err
	}
	for name, highs := range c.highs {
		if m, isOutput := outputs[name]; isOutput && !copier.HasReached(m, highs) {
			if time.Since(c.readAt) > checkpointPatience {
				return fmt.Errorf("topic %s has not caught up: see `malachi mirror status`", name)
			}
			return nil
		}
	}
	return r.storeCheckpoint(ctx, c, slices.Collect(maps.Values(outputs)))
}

// listOutputs returns the mirror of each topic of the source that may have a group's output,
// including the mirrors of other copiers. It is nil if this copier has yet to create it.
func (r *runner) listOutputs(ctx context.Context) (*source.Cluster, map[string]*v1.Mirror, error) {
	mirrors, err := r.listMirrors(ctx, "")
	if err != nil {
		return nil, nil, err
	}
	cluster, err := r.source.Describe(ctx, listNames(mirrors))
	if err != nil {
		return nil, nil, err
	}
	outputs := map[string]*v1.Mirror{}
	selected := selectTopics(cluster, r.selected)
	r.view(func() {
		for _, name := range selected {
			if _, isSkipped := r.skipped[name]; !isSkipped {
				outputs[name] = nil
			}
		}
	})
	for _, m := range mirrors {
		identity, isKnown := cluster.Identify(m.GetTopic())
		stop := copier.Identify(m.GetOrigin(), identity, 0)
		isGone := stop == v1.MirrorReport_SOURCE_REPLACED || (isKnown && stop == v1.MirrorReport_SOURCE_DELETED)
		if isGone || isPromoted(m) { // it will never get another record
			delete(outputs, m.GetTopic())
		} else {
			outputs[m.GetTopic()] = m
		}
	}
	return cluster, outputs, nil
}

func (c *clusters) readHighs(
	ctx context.Context, cluster *source.Cluster, outputs map[string]*v1.Mirror,
) (map[string][]int64, error) {
	var partitions []source.Partition
	for name := range outputs {
		if err := cluster.Topics[name].Err; err != nil {
			return nil, err
		}
		partitions = append(partitions, cluster.Topics[name].Partitions...)
	}
	highs := map[string][]int64{}
	for i, b := range c.source.ReadBounds(ctx, partitions) {
		if b.Err != nil {
			return nil, b.Err
		}
		highs[partitions[i].Topic] = append(highs[partitions[i].Topic], b.High)
	}
	return highs, nil
}

// storeCheckpoint ends the pending checkpoint. The next one includes the groups that have failed.
func (r *runner) storeCheckpoint(ctx context.Context, c *checkpoints, mirrors []*v1.Mirror) error {
	errs := make([]error, len(mirrors))
	each.Run(len(mirrors), concurrency, func(i int) {
		m := mirrors[i]
		refused, err := r.copyGroups(ctx, m.GetTopic(), m.GetUid(), c.pending[m.GetUid()], asCheckpoint)
		for name, refusal := range refused {
			if !hasMoved(refusal) {
				err = fmt.Errorf("group %s in topic %s: %s", name, m.GetTopic(), refusal.GetMessage())
			}
		}
		errs[i] = err
	})
	for i, m := range mirrors {
		for name, offsets := range c.pending[m.GetUid()] {
			if errs[i] == nil {
				c.stored.Set(m.GetUid(), name, offsets)
			}
		}
	}
	c.pending = nil
	return cmp.Or(errs...)
}
