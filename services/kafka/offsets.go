package kafka

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/kafka/internal/each"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/frontier"
)

const (
	// The timestamps that ask for the end and the start of a partition.
	latest, earliest = -1, -2
	// maxConcurrentLookups limits the partitions of one request that are looked up at a time.
	maxConcurrentLookups = 16
	// clockSlack is how far ahead of its append time a record's time can be, and still be found.
	clockSlack = storage.Time(time.Second)
	// The searches of a request read searchStep bytes at a time, and stop after maxSearchBytes in
	// total or after maxSearchTime. Each makes at least one step.
	searchStep, maxSearchBytes = 256 << 10, 256 << 20
	maxSearchTime              = 3 * time.Second
)

// lookup is a partition of a ListOffsets request.
type lookup struct {
	name     string
	topic    *metadata.Topic
	millis   int64
	response *kmsg.ListOffsetsResponseTopicPartition
	err      error
}

// search holds what the lookups of a request share.
type search struct {
	*Call
	server   *Server
	deadline time.Time
	maxBytes int64
	scanned  atomic.Int64
}

// listOffsets serves ListOffsets.
func (s *Server) listOffsets(
	ctx context.Context, c *Call, req *kmsg.ListOffsetsRequest, res *kmsg.ListOffsetsResponse,
) error {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	lookups := s.prepareLookups(ctx, c, req, res)
	allowance, _ := c.Ticket.Allowance()
	shared := &search{
		Call: c, server: s, deadline: time.Now().Add(maxSearchTime), maxBytes: int64(min(allowance, maxSearchBytes)),
	}
	each.Run(len(lookups), maxConcurrentLookups, func(i int) {
		if l := lookups[i]; l.err == nil {
			l.err = shared.findOffset(ctx, l)
		}
	})
	c.Ticket.Charge(int(shared.scanned.Load()))
	for _, l := range lookups {
		// The Java consumer would retry INVALID_TOPIC_EXCEPTION without end.
		if l.response.ErrorCode = c.reportRead(ctx, l.name, l.err, kerr.TopicAuthorizationFailed); l.err != nil {
			l.response.Offset = -1
		}
	}
	return nil
}

// prepareLookups authorizes and reads the topics, and adds their entries to res.
func (s *Server) prepareLookups(
	ctx context.Context, c *Call, req *kmsg.ListOffsetsRequest, res *kmsg.ListOffsetsResponse,
) (lookups []*lookup) {
	for _, topic := range req.Topics {
		actions := []access.Action{access.Read, access.Write, access.Manage, access.View} // as for DescribeTopic
		if slices.ContainsFunc(topic.Partitions, readsRecords) {
			actions = actions[:1]
		}
		t, err := c.FindTopic(ctx, topic.Topic, actions...)
		if err = cmp.Or(c.checkServing(topic.Topic), err); err == nil {
			t, err = s.ReadTopic(ctx, topic.Topic)
		}
		entries := make([]kmsg.ListOffsetsResponseTopicPartition, len(topic.Partitions))
		res.Topics = append(res.Topics, kmsg.ListOffsetsResponseTopic{Topic: topic.Topic, Partitions: entries})
		for i, p := range topic.Partitions {
			entries[i].Default()
			entries[i].Partition = p.Partition
			lookups = append(lookups, &lookup{topic.Topic, t, p.Timestamp, &entries[i], err})
		}
	}
	return lookups
}

func readsRecords(p kmsg.ListOffsetsRequestTopicPartition) bool { return p.Timestamp >= 0 }

func (s *search) findOffset(ctx context.Context, l *lookup) error {
	p, err := FindPartition(l.topic, l.response.Partition)
	switch err = cmp.Or(err, ctx.Err()); {
	case err != nil:
	case l.millis == earliest:
		l.response.Offset = p.Start()
	case l.millis == latest:
		l.response.Offset, err = s.server.ReadEnd(ctx, l.topic, l.response.Partition)
	case l.millis < 0:
		err = kerr.UnsupportedVersion
	case l.millis <= math.MaxInt64/int64(time.Millisecond):
		for i := 0; i < len(p) && err == nil && l.response.Offset < 0; i++ {
			err = s.searchRange(ctx, l, p[i])
		}
	}
	return err
}

// searchRange looks for the first record whose own time is not before the lookup's. The index has
// only append times, so it scans from there. At its limit it settles for an earlier record.
func (s *search) searchRange(ctx context.Context, l *lookup, r *metadata.Range) error {
	pages, ticket := s.server.deps.Fetch, s.Ticket.Temporary()
	defer ticket.ReleaseResponse()
	wanted := storage.Time(l.millis) * storage.Time(time.Millisecond)
	at, err := pages.SeekRange(ctx, l.topic, r, wanted-clockSlack)
	for steps := 0; err == nil; steps++ {
		if steps > 0 && (s.scanned.Load() >= s.maxBytes || time.Now().After(s.deadline)) {
			wanted = math.MinInt64
		}
		ticket.ReleaseResponse()
		step := page{ticket: ticket, maxBytes: searchStep, base: r.Partition.Base, end: math.MaxInt64}
		from := frontier.Position{Range: r.ID, Slice: r.Slice, Offset: at}
		at, _, err = pages.ReadRange(ctx, ticket, l.topic, from,
			fetch.Options{MaxBytes: searchStep, Part: fetch.Part{Uncounted: true}}, &step)
		s.scanned.Add(int64(step.decoded))
		if found, damage := l.takeFirst(step.batches, wanted); found || damage != nil {
			return damage
		}
		if at == from.Offset {
			break
		}
	}
	return err
}

// takeFirst answers the lookup with the first record that is not before a time, if there is one.
func (l *lookup) takeFirst(batches []pageBatch, wanted storage.Time) (bool, error) {
	var d batch.Decoder
	for _, b := range batches {
		if b.Header.MaxTime < wanted {
			continue
		}
		_, _ = d.Open(b.Data) // Err reports a failure
		for r := new(batch.Record); d.Next(r); {
			if d.Offset() >= b.from && r.Time >= wanted {
				l.response.Offset = b.base + int64(d.Offset())
				l.response.Timestamp = max(time.Duration(r.Time).Milliseconds(), 0)
				return true, nil
			}
		}
		if d.Err() != nil {
			return false, d.Err()
		}
	}
	return false, nil
}
