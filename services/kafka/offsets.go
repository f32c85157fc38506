package kafka

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// The timestamps that ask for a particular offset.
const (
	latest = -1 - iota
	earliest
	maxTimestamp
	earliestLocal
	lastUploaded
	firstNotUploaded
)

// maxConcurrentLookups limits the partitions of one request that are looked up at a time.
const maxConcurrentLookups = 16

// lookup is a partition of a ListOffsets request.
type lookup struct {
	name     string
	topic    *metadata.Topic
	millis   int64
	response *kmsg.ListOffsetsResponseTopicPartition
	err      error
}

// listOffsets serves ListOffsets.
func (s *Server) listOffsets(
	ctx context.Context, c *Call, req *kmsg.ListOffsetsRequest, res *kmsg.ListOffsetsResponse,
) error {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	lookups := s.prepareLookups(ctx, c, req, res)
	shared := &search{Call: c, server: s}
	each.Run(len(lookups), maxConcurrentLookups, func(i int) {
		if l := lookups[i]; l.err == nil {
			l.err = shared.findOffset(ctx, l)
		}
	})
	c.Ticket.Charge(int(shared.scanned.Load()))
	for _, l := range lookups {
		// The Java consumer would retry INVALID_TOPIC_EXCEPTION without end.
		l.response.ErrorCode = c.reportRead(ctx, l.name, l.err, kerr.TopicAuthorizationFailed)
		if l.err != nil {
			l.response.Offset = -1
		}
	}
	return nil
}

// prepareLookups authorizes and reads the topics, and adds their entries to res.
func (s *Server) prepareLookups(
	ctx context.Context, c *Call, req *kmsg.ListOffsetsRequest, res *kmsg.ListOffsetsResponse,
) (lookups []*lookup) {
	waiting, cancel := context.WithTimeout(ctx, writersWait)
	defer cancel()
	for _, topic := range req.Topics {
		actions := access.ToSeeTopic
		if slices.ContainsFunc(topic.Partitions, readsRecords) {
			actions = []access.Action{access.Read, access.TopicDescribe} // Kafka asks no more for a search
		}
		t, err := c.FindTopic(ctx, topic.Topic, actions...)
		if err = cmp.Or(c.checkServing(topic.Topic), err); err == nil {
			t, err = s.ReadTopic(ctx, topic.Topic)
		}
		var pending []*transaction.Record
		if err == nil && req.IsolationLevel == 0 && t.Transactions.Has(topicconfig.Output) {
			if pending, err = s.awaitWriters(ctx, waiting, t, topic.Partitions); err == nil {
				t, err = s.ReadTopic(ctx, topic.Topic)
			}
		}
		entries := make([]kmsg.ListOffsetsResponseTopicPartition, len(topic.Partitions))
		res.Topics = append(res.Topics, kmsg.ListOffsetsResponseTopic{Topic: topic.Topic, Partitions: entries})
		for i, p := range topic.Partitions {
			entries[i].Default()
			entries[i].Partition = p.Partition
			l := &lookup{topic.Topic, t, p.Timestamp, &entries[i], err}
			lookups = append(lookups, l)
			if err == nil && p.Timestamp == latest && len(pending) > 0 &&
				slices.ContainsFunc(pending, selectWriters(t, p.Partition)) {
				l.err = kerr.LeaderNotAvailable
			}
		}
	}
	return lookups
}

// writersWait is how long a request waits for the transactions that write to its partitions.
const writersWait = 2 * time.Second

// selectWriters returns the transactions that the ends of some partitions wait for. Lag monitors
// and new consumers make the same call, so only a changelog of Streams waits for all commits.
func selectWriters(t *metadata.Topic, partitions ...int32) transaction.Barrier {
	if strings.HasSuffix(t.Name, "-changelog") {
		return transaction.OnChangelog(t.UID, partitions...)
	}
	return transaction.OnState(t.UID, partitions...)
}

// awaitWriters waits, until waiting ends, for the transactions that the ends of some partitions
// must include (INV-X6). It then returns those that are pending.
func (s *Server) awaitWriters(
	ctx, waiting context.Context, t *metadata.Topic, requested []kmsg.ListOffsetsRequestTopicPartition,
) ([]*transaction.Record, error) {
	var numbers []int32
	for _, p := range requested {
		if p.Timestamp == latest {
			numbers = append(numbers, p.Partition)
		}
	}
	coordinator, writers := s.deps.Transactions.Coordinator, selectWriters(t, numbers...)
	if len(numbers) == 0 || coordinator.Await(waiting, writers) == nil {
		return nil, nil
	}
	return coordinator.ListPending(ctx, writers)
}

func readsRecords(p kmsg.ListOffsetsRequestTopicPartition) bool {
	return p.Timestamp >= 0 || p.Timestamp == maxTimestamp
}

func (s *search) findOffset(ctx context.Context, l *lookup) error {
	p, err := FindPartition(l.topic, l.response.Partition)
	switch err = cmp.Or(err, ctx.Err()); {
	case err != nil:
	case l.millis == earliest:
		l.response.Offset = p.Start()
	case l.millis == latest:
		l.response.Offset, err = s.server.ReadEnd(ctx, l.topic, l.response.Partition)
	case l.millis == maxTimestamp && l.showsAppendTime():
		err = s.findLastAppended(ctx, l, p)
	case l.millis == maxTimestamp:
		err = s.findHighest(ctx, l, p)
	case l.millis <= earliestLocal && l.millis >= firstNotUploaded:
		l.response.Offset = findTierOffset(p, l.millis)
	case l.millis < 0:
		err = kerr.UnsupportedVersion
	case l.millis > math.MaxInt64/int64(millisecond): // no record can have it
	case l.showsAppendTime():
		err = s.findFirstAppended(ctx, l, p, storage.Time(l.millis)*millisecond)
	default:
		_, err = s.findFirst(ctx, l, p, storage.Time(l.millis)*millisecond)
	}
	return err
}

// findTierOffset answers the lookups of tiered storage. Those of uploads give -1 before the first.
func findTierOffset(p metadata.Partition, which int64) int64 {
	local, uploaded := p.SealedEnd(), int64(-1)
	for _, r := range p {
		for _, seg := range r.Sealed {
			if len(seg.Replicas) > 0 && seg.DeleteTime() == 0 {
				local = min(local, r.Partition.OffsetOf(seg.Base))
			}
			if seg.Location() != nil || seg.Folded() != nil {
				uploaded = r.Partition.OffsetOf(seg.End.Next()) - 1
			}
		}
	}
	switch {
	case which == earliestLocal:
		return max(local, p.Start())
	case which == firstNotUploaded && uploaded >= 0:
		return uploaded + 1
	}
	return uploaded
}
