package kafka

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// A read waits up to blockedGrace for a range that is between two segments, and tries again at each
// blockedInterval. An error would make the client back off for longer than a seal takes.
const blockedGrace, blockedInterval = 2 * time.Second, 50 * time.Millisecond

// ErrElastic means that a topic has no partitions to read.
var ErrElastic = Fail(kerr.InvalidTopicException,
	"the topic is elastic: convert it with `malachi topic update TOPIC --kafka-partitions 1`")

// FindPartition returns a partition of a topic. Its errors, ErrElastic and
// UNKNOWN_TOPIC_OR_PARTITION, are final only if t is from Server.ReadTopic.
func FindPartition(t *metadata.Topic, number int32) (metadata.Partition, error) {
	if t.Partitions.Count == 0 {
		return nil, ErrElastic
	}
	return t.Partition(number), checkNumber(t, number)
}

// countShown returns the number of partitions that clients see. An elastic topic shows one.
func countShown(t *metadata.Topic) int32 { return int32(max(t.Partitions.Count, 1)) }

func checkNumber(t *metadata.Topic, number int32) error {
	if number < 0 || number >= countShown(t) {
		return Fail(kerr.UnknownTopicOrPartition, "the topic's last partition is %d", countShown(t)-1)
	}
	return nil
}

// ReadTopic is a linearizable read that fails fast on an isolated broker. It checks no grant.
func (s *Server) ReadTopic(ctx context.Context, name string) (*metadata.Topic, error) {
	if err := s.deps.ControlPlane.CheckContact(name); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	return s.deps.ControlPlane.ReadTopic(ctx, name)
}

// ReadEnd returns the end offset of a partition, confirmed by a quorum. If t is from ReadTopic, it
// covers all that was acknowledged before that call, so it never falls. It is safe for concurrent
// use. Errors: those of FindPartition and ReadTopic, and retryable ones.
func (s *Server) ReadEnd(ctx context.Context, t *metadata.Topic, number int32) (int64, error) {
	for began := time.Now(); ; {
		p, err := FindPartition(t, number)
		if err != nil {
			return 0, err
		}
		end, err := askForEnd(ctx, p, s.deps.Replicas.Latest)
		if err == nil || time.Since(began) > blockedGrace || pause.For(ctx, blockedInterval) != nil {
			return end, err
		}
		if t, err = s.ReadTopic(ctx, t.Name); err != nil {
			return 0, err
		}
	}
}

// askForEnd returns the end offset of a partition. Its errors are storage.ErrUnavailable, and come
// with the sealed end.
func askForEnd(
	ctx context.Context, p metadata.Partition, ask func(context.Context, *metadata.Segment) (storage.End, error),
) (int64, error) {
	head := p.Head()
	if head.State == metadata.RangeSealing { // consumers can be past the end that has survived
		return p.SealedEnd(), fmt.Errorf("a recovery or a promotion is sealing the range: %w", storage.ErrUnavailable)
	}
	if head.Open == nil {
		return p.SealedEnd(), nil
	}
	end, err := ask(ctx, head.Open)
	if errors.Is(err, errOverdue) {
		return p.SealedEnd(), err
	}
	if err != nil {
		return p.SealedEnd(), fmt.Errorf("%s: %w", storage.Text(err), storage.ErrUnavailable)
	}
	return head.Partition.OffsetOf(end.Next()), nil
}

// isTransient reports whether an error has no Kafka code of its own, and a retry can succeed.
func isTransient(err error) bool {
	_, coded := errors.AsType[*kerr.Error](err)
	return err != nil && !coded && (rpc.Retryable(err) || errors.Is(err, context.DeadlineExceeded))
}

// reportRead returns the code for the read of a partition. The response has no message, so it logs
// what an operator must do. elastic is the code that ends the client's retries.
func (c *Call) reportRead(ctx context.Context, topic string, err, elastic error) int16 {
	c.noteFailure(topic, err)
	switch {
	case errors.Is(err, ErrElastic):
		advice := ""
		if t, ok := c.conn.server.deps.ControlPlane.CachedTopic(topic); ok {
			advice = AdviseConversion(t)
		}
		c.Warn(ctx, "a Kafka consumer cannot read an elastic topic", "topic", topic, "convert_with", advice)
		err = elastic
	case isTransient(err): // the Java consumer fails on most other codes
		err = kerr.NotLeaderForPartition
	}
	code, _ := c.Report(ctx, err)
	return code
}

// AdviseConversion returns the command that lets Kafka consumers read a topic, or "" if they can.
// Only a single partition keeps the order of each key.
func AdviseConversion(t *metadata.Topic) string {
	if _, err := FindPartition(t, 0); !errors.Is(err, ErrElastic) {
		return ""
	}
	return fmt.Sprintf("malachi topic update %s --kafka-partitions 1", t.Name)
}
