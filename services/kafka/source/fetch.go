package source

import (
	"context"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/mirror/copier"
)

// lastFetchByName is the last version of Fetch that needs no topic IDs.
const lastFetchByName = 12

// Position is where to read a partition.
type Position struct {
	Partition
	Offset int64
}

// Limits bound a fetch. A broker returns the first batch whatever its size.
type Limits struct {
	Bytes, PartitionBytes int
	Wait                  time.Duration
}

// Page is what a fetch returns for one partition.
type Page struct {
	// Bounds has the Start -1 if the broker does not report it.
	Bounds copier.Bounds
	// IsReconnected is as in copier.Fetched.
	IsReconnected bool
	// IsByName means that the source has not checked the topic's ID.
	IsByName bool
	Err      error

	batches []byte
	aborted []kmsg.FetchResponseTopicPartitionAbortedTransaction
}

// Bytes returns the size of the page's batches.
func (p *Page) Bytes() int { return len(p.batches) }

type fetchByName struct{ *kmsg.FetchRequest }

func (fetchByName) MaxVersion() int16 { return lastFetchByName }

// Fetch reads committed records from the leader that the positions share, and returns a page for
// each. The broker fills its response in the order of the positions.
func (c *Client) Fetch(ctx context.Context, positions []Position, limits Limits) []Page {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	leader := positions[0].Leader
	before := c.connections.count(leader)
	res, err := c.requestFetch(ctx, positions, limits)
	pages := make([]Page, len(positions))
	if err != nil {
		err = explain("fetch", err)
		for i := range pages {
			pages[i].Err = err
		}
		return pages
	}
	isReconnected, missing := c.connections.count(leader) != before, explain("fetch", errNoResult)
	indexes, names := make(map[place]int, len(positions)), map[[16]byte]string{}
	for i, p := range positions {
		indexes[place{p.Topic, p.Number}], names[p.TopicID] = i, p.Topic
		pages[i].Err = missing
	}
	for _, t := range res.Topics {
		if res.Version > lastFetchByName {
			t.Topic = names[t.TopicID]
		}
		for _, p := range t.Partitions {
			i, isAsked := indexes[place{t.Topic, p.Partition}]
			if !isAsked {
				continue
			}
			pages[i] = Page{
				Bounds: copier.Bounds{Start: p.LogStartOffset, Stable: p.LastStableOffset,
					High: p.HighWatermark},
				IsReconnected: isReconnected, Err: explain("fetch", kerr.ErrorForCode(p.ErrorCode)),
				batches: p.RecordBatches, aborted: p.AbortedTransactions, IsByName: res.Version <= lastFetchByName,
			}
			if p.LastStableOffset < 0 { // a source without transactions
				pages[i].Bounds.Stable = p.HighWatermark
			}
		}
	}
	return pages
}

// requestFetch repeats a request that exceeds a quota, to which Kafka responds without topics. The
// Kafka client first waits for as long as the broker has asked.
func (c *Client) requestFetch(ctx context.Context, positions []Position, limits Limits) (*kmsg.FetchResponse, error) {
	for isThrottled := false; ; isThrottled = true {
		raw, err := c.kafka.Broker(int(positions[0].Leader)).Request(ctx, buildFetch(positions, limits))
		if err != nil && isThrottled {
			return nil, fmt.Errorf("wait for the user's quota (raise it, or lower --rate): %w", err)
		}
		if err != nil {
			return nil, err
		}
		res := raw.(*kmsg.FetchResponse)
		if res.ErrorCode != 0 || res.ThrottleMillis <= 0 || len(res.Topics) > 0 {
			return res, kerr.ErrorForCode(res.ErrorCode)
		}
	}
}

func buildFetch(positions []Position, limits Limits) kmsg.Request {
	req := kmsg.NewPtrFetchRequest()
	req.ReplicaID, req.SessionEpoch, req.IsolationLevel = -1, -1, readCommitted
	req.MinBytes, req.MaxBytes, req.MaxWaitMillis = 1, int32(limits.Bytes), int32(limits.Wait.Milliseconds())
	hasIDs := true
	for i, p := range positions {
		hasIDs = hasIDs && p.TopicID != [16]byte{}
		if i == 0 || p.Topic != positions[i-1].Topic { // a topic may repeat, which keeps the order
			req.Topics = append(req.Topics, kmsg.FetchRequestTopic{Topic: p.Topic, TopicID: p.TopicID})
		}
		asked := kmsg.NewFetchRequestTopicPartition()
		asked.Partition, asked.CurrentLeaderEpoch = p.Number, p.LeaderEpoch
		asked.FetchOffset, asked.PartitionMaxBytes = p.Offset, int32(limits.PartitionBytes)
		t := &req.Topics[len(req.Topics)-1]
		t.Partitions = append(t.Partitions, asked)
	}
	if !hasIDs {
		return fetchByName{req}
	}
	return req
}
