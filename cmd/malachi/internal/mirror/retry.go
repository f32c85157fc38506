package mirror

import (
	"context"
	"errors"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage"
)

// retryPatience counts from the first failure of a read, which can itself take a request's timeout.
const retryPatience = time.Minute

// retrySource calls read with metadata in which the source still has the topics of the mirrors.
// While the source is unavailable, it describes the source again to find the new leaders, and
// repeats the read. describeSource must have succeeded before. It is safe for concurrent use.
func (c *clusters) retrySource(ctx context.Context, mirrors []*v1.Mirror, read func(*source.Cluster) error) error {
	var failedAt time.Time
	for {
		err := readIdentified(c.described.Load(), mirrors, read)
		mayPass := errors.Is(err, storage.ErrUnavailable) && !errors.Is(err, source.ErrOutOfRange)
		if !mayPass || !c.mayRetry.Load() {
			return err
		}
		if failedAt.IsZero() {
			failedAt = time.Now()
		}
		if time.Since(failedAt) < retryPatience {
			c.log.warn(ctx, "waiting for the source", err)
			await(ctx, nil, retryPause)
			_, err = c.describeSource(ctx, listNames(mirrors), retryPatience)
		}
		if err != nil {
			// Otherwise each of thousands of partitions would wait for a lost source in turn.
			c.mayRetry.Store(false)
			return err
		}
	}
}

func readIdentified(cluster *source.Cluster, mirrors []*v1.Mirror, read func(*source.Cluster) error) error {
	for _, m := range mirrors {
		if err := checkIdentity(cluster, m); err != nil {
			return err
		}
	}
	return read(cluster)
}

// retryCommits is readCommits with retrySource, which checks the sources of the given mirrors.
func (c *clusters) retryCommits(
	ctx context.Context, checked []*v1.Mirror, topics []string,
) (commits source.Commits, _ error) {
	err := c.retrySource(ctx, checked, func(*source.Cluster) (err error) {
		commits, err = c.readCommits(ctx, topics)
		return err
	})
	return commits, err
}

// retryUnlistedGroups is findUnlistedGroups with retrySource.
func (c *clusters) retryUnlistedGroups(
	ctx context.Context, m *v1.Mirror, listed map[string][]group.Offset,
) (found unlistedGroups, _ error) {
	err := c.retrySource(ctx, []*v1.Mirror{m}, func(*source.Cluster) (err error) {
		found, err = c.findUnlistedGroups(ctx, m, listed)
		return err
	})
	return found, err
}

// retryConfigs returns the settings of the mirrors' sources, by topic.
func (c *clusters) retryConfigs(
	ctx context.Context, mirrors ...*v1.Mirror,
) (settings map[string]source.Configs, _ error) {
	err := c.retrySource(ctx, mirrors, func(*source.Cluster) error {
		settings = c.source.ReadConfigs(ctx, listNames(mirrors))
		for _, read := range settings {
			if read.Err != nil {
				return read.Err
			}
		}
		return nil
	})
	return settings, err
}

// retryBounds returns the bounds of all partitions of a mirror's source. With an error,
// they can still have results for some partitions.
func (c *clusters) retryBounds(ctx context.Context, m *v1.Mirror) (bounds []source.Bounds, _ error) {
	err := c.retrySource(ctx, []*v1.Mirror{m}, func(cluster *source.Cluster) error {
		bounds = c.source.ReadFinalBounds(ctx, cluster.Topics[m.GetTopic()].Partitions)
		for _, b := range bounds {
			if b.Err != nil {
				return b.Err
			}
		}
		return nil
	})
	return bounds, err
}

// retryPartition is retrySource for one of a mirror's partitions.
func (c *clusters) retryPartition(
	ctx context.Context, m *v1.Mirror, number int32, read func(source.Partition) error,
) error {
	return c.retrySource(ctx, []*v1.Mirror{m}, func(cluster *source.Cluster) error {
		partitions := cluster.Topics[m.GetTopic()].Partitions
		if int(number) >= len(partitions) {
			return refuse("the source has no partition %s", place{m.GetTopic(), number})
		}
		return read(partitions[number])
	})
}
