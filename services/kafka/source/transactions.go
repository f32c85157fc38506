package source

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/each"
)

// ReadFinalBounds is ReadBounds for a caller that must know whether more records can follow. Kafka
// shows an open transaction in its stable offset. Malachi gives a transaction's records their
// offsets only after the commit, so this call also asks a Malachi source for its transactions.
// Describe must have succeeded before.
func (c *Client) ReadFinalBounds(ctx context.Context, partitions []Partition) []Bounds {
	checked := c.checked.Load()
	if checked == nil || !checked.isMalachi {
		return c.ReadBounds(ctx, partitions)
	}
	// The transactions come first. One that is no longer listed has been published, so the ends
	// that are read afterwards include its records.
	writers := make([]writers, len(partitions))
	if checked.describesProducers {
		writers = c.readWriters(ctx, partitions)
	}
	out := c.ReadBounds(ctx, partitions)
	names := c.nameTransactions(ctx, writers)
	for i, w := range writers {
		out[i].HasStaged, out[i].HidesTransactions = len(w.producers) > 0, !w.isKnown && w.err == nil
		for _, producer := range w.producers {
			if name, isVisible := names[producer]; isVisible {
				out[i].Transactions = append(out[i].Transactions, name)
			}
		}
		if out[i].Err == nil {
			out[i].Err = explain("read the open transactions", w.err)
		}
	}
	return out
}

// writers are the producers whose unfinished transactions include a partition.
type writers struct {
	producers []int64
	// isKnown is false after an error, and if the source refuses the request, which is no error.
	isKnown bool
	err     error
}

// readWriters uses DescribeProducers, which needs only the right to read the topic, and for which
// Malachi lists only the producers of unfinished transactions. ListTransactions cannot prove that
// there is none, because it silently omits the IDs that the user may not see.
func (c *Client) readWriters(ctx context.Context, partitions []Partition) []writers {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	out, byLeader := make([]writers, len(partitions)), map[int32][]int{}
	for i, p := range partitions {
		if p.Leader != NoLeader { // ReadBounds fails for the others
			byLeader[p.Leader] = append(byLeader[p.Leader], i)
		}
	}
	leaders := slices.Sorted(maps.Keys(byLeader))
	each.Run(len(leaders), max(len(leaders), 1), func(l int) {
		var led []Partition
		for _, i := range byLeader[leaders[l]] {
			led = append(led, partitions[i])
		}
		found, err := c.describeProducers(ctx, led)
		for _, i := range byLeader[leaders[l]] {
			p, isListed := found[place{partitions[i].Topic, partitions[i].Number}]
			switch {
			case err != nil:
				out[i].err = err
			case !isListed:
				out[i].err = errNoResult
			default:
				out[i] = parseWriters(p)
			}
		}
	})
	return out
}

type describedProducers = kmsg.DescribeProducersResponseTopicPartition

func parseWriters(p describedProducers) writers {
	err := kerr.ErrorForCode(p.ErrorCode)
	isRefused := errors.Is(err, kerr.TopicAuthorizationFailed) || errors.Is(err, kerr.ClusterAuthorizationFailed) ||
		errors.Is(err, kerr.UnsupportedVersion)
	if isRefused {
		return writers{}
	}
	w := writers{isKnown: err == nil, err: err}
	for _, producer := range p.ActiveProducers {
		w.producers = append(w.producers, producer.ProducerID)
	}
	return w
}

// describeProducers asks the leader that the partitions share.
func (c *Client) describeProducers(ctx context.Context, partitions []Partition) (map[place]describedProducers, error) {
	req, indexes := kmsg.NewPtrDescribeProducersRequest(), map[string]int{}
	for _, p := range partitions {
		if _, isListed := indexes[p.Topic]; !isListed {
			indexes[p.Topic] = len(req.Topics)
			req.Topics = append(req.Topics, kmsg.DescribeProducersRequestTopic{Topic: p.Topic})
		}
		t := &req.Topics[indexes[p.Topic]]
		t.Partitions = append(t.Partitions, p.Number)
	}
	res, err := req.RequestWith(ctx, c.kafka.Broker(int(partitions[0].Leader)))
	if err != nil {
		return nil, err
	}
	out := map[place]describedProducers{}
	for _, t := range res.Topics {
		for _, p := range t.Partitions {
			out[place{t.Topic, p.Partition}] = p
		}
	}
	return out, nil
}

// nameTransactions returns the transactional IDs that the user may see, by producer. They only
// explain a wait, so it ignores errors.
func (c *Client) nameTransactions(ctx context.Context, all []writers) map[int64]string {
	var producers []int64
	for _, w := range all {
		producers = append(producers, w.producers...)
	}
	if len(producers) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	req, names := kmsg.NewPtrListTransactionsRequest(), map[int64]string{}
	req.ProducerIDFilters = slices.Compact(slices.Sorted(slices.Values(producers)))
	for _, shard := range c.kafka.RequestSharded(ctx, req) {
		if res, ok := shard.Resp.(*kmsg.ListTransactionsResponse); ok && shard.Err == nil {
			for _, t := range res.TransactionStates {
				names[t.ProducerID] = t.TransactionalID
			}
		}
	}
	return names
}
