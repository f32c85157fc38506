package source

import (
	"context"
	"encoding/base64"
	"errors"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/each"
)

// NoLeader is the leader of a partition that is offline.
const NoLeader = -1

// The timestamps that make ListOffsets return the ends of a log, and the isolation levels.
const (
	latest, earliest               = -1, -2
	readUncommitted, readCommitted = 0, 1
)

var errNoResult = errors.New("the response has no result for it")

// Partition says where to read a partition.
type Partition struct {
	Topic                       string
	TopicID                     [16]byte // zero if the source has none
	Number, Leader, LeaderEpoch int32
}

// Topic is a topic's metadata.
type Topic struct {
	// ID is as Kafka's tools print it, or empty.
	ID         string
	IsInternal bool
	// Partitions are by number.
	Partitions []Partition
	// Err says why the rest is missing.
	Err error
}

// Cluster is a source's metadata.
type Cluster struct {
	ID     string
	Topics map[string]Topic
}

// Identify returns what the cluster has under a name. It is not ok if the cluster cannot say now.
func (c *Cluster) Identify(name string) (_ copier.Identity, ok bool) {
	t := c.Topics[name]
	isDenied := errors.Is(t.Err, ErrDenied)
	return copier.Identity{Cluster: c.ID, TopicID: t.ID, Partitions: len(t.Partitions), IsDenied: isDenied},
		t.Err == nil || isDenied || errors.Is(t.Err, ErrElastic)
}

// Describe returns all topics. A list hides those that the user may not see, so it asks for the
// expected ones by name if they are missing.
func (c *Client) Describe(ctx context.Context, expected []string) (*Cluster, error) {
	out := &Cluster{Topics: map[string]Topic{}}
	if err := c.describe(ctx, nil, out); err != nil {
		return nil, err
	}
	if err := c.checkVersion(ctx, out.ID); err != nil {
		return nil, err
	}
	var missing []kmsg.MetadataRequestTopic
	for _, name := range expected {
		if _, isListed := out.Topics[name]; !isListed {
			missing = append(missing, kmsg.MetadataRequestTopic{Topic: &name})
		}
	}
	if len(missing) == 0 {
		return out, nil
	}
	return out, c.describe(ctx, missing, out)
}

func (c *Client) describe(ctx context.Context, topics []kmsg.MetadataRequestTopic, out *Cluster) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	req := kmsg.NewPtrMetadataRequest()
	req.Topics, req.AllowAutoTopicCreation = topics, false
	res, err := req.RequestWith(ctx, c.kafka)
	if err == nil && (res.ClusterID == nil || *res.ClusterID == "") {
		err = errors.New("it reports no cluster ID")
	}
	if err != nil {
		return explain("list topics", err)
	}
	out.ID = *res.ClusterID
	for _, t := range res.Topics {
		if t.Topic == nil || t.ErrorCode == kerr.UnknownTopicOrPartition.Code {
			continue
		}
		topic := Topic{IsInternal: t.IsInternal, Err: explain("describe "+*t.Topic, kerr.ErrorForCode(t.ErrorCode))}
		if topics == nil && t.ErrorCode == kerr.InvalidTopicException.Code { // see mirror.SoftwareName
			topic.Err = ErrElastic
		}
		if t.TopicID != [16]byte{} {
			topic.ID = base64.RawURLEncoding.EncodeToString(t.TopicID[:])
		}
		for number := range int32(len(t.Partitions)) {
			topic.Partitions = append(topic.Partitions, Partition{*t.Topic, t.TopicID, number, NoLeader, -1})
		}
		for _, p := range t.Partitions {
			if p.Partition >= 0 && int(p.Partition) < len(topic.Partitions) {
				topic.Partitions[p.Partition] = Partition{*t.Topic, t.TopicID, p.Partition, p.Leader, p.LeaderEpoch}
			}
		}
		out.Topics[*t.Topic] = topic
	}
	return nil
}

// Configs are the effective settings of a topic.
type Configs struct {
	Values map[string]string
	// Own names the settings that the topic itself sets.
	Own []string
	Err error
}

// ReadConfigs returns an entry for each topic.
func (c *Client) ReadConfigs(ctx context.Context, topics []string) map[string]Configs {
	out := map[string]Configs{}
	for names := range slices.Chunk(topics, 200) {
		req := kmsg.NewPtrDescribeConfigsRequest()
		for _, name := range names {
			req.Resources = append(req.Resources,
				kmsg.DescribeConfigsRequestResource{ResourceType: kmsg.ConfigResourceTypeTopic, ResourceName: name})
		}
		bounded, cancel := context.WithTimeout(ctx, requestTimeout)
		res, err := req.RequestWith(bounded, c.kafka)
		cancel()
		if err == nil {
			err = errNoResult
		}
		for _, name := range names {
			out[name] = Configs{Err: explain("read the settings of "+name, err)}
		}
		if res == nil {
			continue
		}
		for _, r := range res.Resources {
			found := Configs{
				Values: map[string]string{},
				Err:    explain("read the settings of "+r.ResourceName, kerr.ErrorForCode(r.ErrorCode)),
			}
			for _, setting := range r.Configs {
				if setting.Value == nil || setting.IsSensitive {
					continue
				}
				found.Values[setting.Name] = *setting.Value
				if setting.Source == kmsg.ConfigSourceDynamicTopicConfig {
					found.Own = append(found.Own, setting.Name)
				}
			}
			slices.Sort(found.Own)
			out[r.ResourceName] = found
		}
	}
	return out
}

// Bounds are a partition's offsets, or the reason why they are unknown.
type Bounds struct {
	copier.Bounds
	// HasStaged means that a Malachi source has an unfinished transaction for the partition, whose
	// records have no offsets yet. Only ReadFinalBounds sets it, and the next two fields.
	HasStaged bool
	// Transactions has the IDs of those transactions, as far as the user may see them.
	Transactions []string
	// HidesTransactions means that a Malachi source does not say whether HasStaged is true.
	HidesTransactions bool
	Err               error
}

// place identifies a partition in a response.
type place struct {
	topic  string
	number int32
}

// ReadBounds returns the bounds of each partition, from its leader.
func (c *Client) ReadBounds(ctx context.Context, partitions []Partition) []Bounds {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	out, byLeader := make([]Bounds, len(partitions)), map[int32][]int{}
	for i, p := range partitions {
		byLeader[p.Leader] = append(byLeader[p.Leader], i)
	}
	leaders := slices.Sorted(maps.Keys(byLeader))
	each.Run(len(leaders), max(len(leaders), 1), func(l int) {
		var led []Partition
		for _, i := range byLeader[leaders[l]] {
			led = append(led, partitions[i])
		}
		// In this order, no offset exceeds the next.
		starts, err := c.listOffsets(ctx, led, earliest, readUncommitted)
		var stables, highs map[place]listedOffset
		if err == nil {
			stables, err = c.listOffsets(ctx, led, latest, readCommitted)
		}
		if err == nil {
			highs, err = c.listOffsets(ctx, led, latest, readUncommitted)
		}
		for _, i := range byLeader[leaders[l]] {
			at, failure := place{partitions[i].Topic, partitions[i].Number}, err
			for _, listed := range []map[place]listedOffset{starts, stables, highs} {
				o, isListed := listed[at]
				if failure == nil {
					failure = kerr.ErrorForCode(o.ErrorCode)
				}
				if failure == nil && (!isListed || o.Offset < 0) {
					failure = errNoResult
				}
			}
			out[i].Bounds = copier.Bounds{Start: starts[at].Offset, Stable: stables[at].Offset, High: highs[at].Offset}
			out[i].Err = explain("read offsets", failure)
		}
	})
	return out
}

type listedOffset = kmsg.ListOffsetsResponseTopicPartition

// listOffsets asks the leader that the partitions share.
func (c *Client) listOffsets(
	ctx context.Context, partitions []Partition, timestamp int64, isolation int8,
) (map[place]listedOffset, error) {
	if partitions[0].Leader == NoLeader {
		return nil, kerr.LeaderNotAvailable
	}
	req, indexes := kmsg.NewPtrListOffsetsRequest(), map[string]int{}
	req.ReplicaID, req.IsolationLevel = -1, isolation
	for _, p := range partitions {
		if _, isListed := indexes[p.Topic]; !isListed {
			indexes[p.Topic] = len(req.Topics)
			req.Topics = append(req.Topics, kmsg.ListOffsetsRequestTopic{Topic: p.Topic})
		}
		asked := kmsg.NewListOffsetsRequestTopicPartition()
		asked.Partition, asked.CurrentLeaderEpoch, asked.Timestamp = p.Number, p.LeaderEpoch, timestamp
		t := &req.Topics[indexes[p.Topic]]
		t.Partitions = append(t.Partitions, asked)
	}
	res, err := req.RequestWith(ctx, c.kafka.Broker(int(partitions[0].Leader)))
	if err != nil {
		return nil, err
	}
	out := map[place]listedOffset{}
	for _, t := range res.Topics {
		for _, p := range t.Partitions {
			out[place{t.Topic, p.Partition}] = p
		}
	}
	return out, nil
}
