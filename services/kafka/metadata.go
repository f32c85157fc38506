package kafka

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka/internal/each"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/partition"
)

const (
	// metadataTimeout bounds the reads and topic creations of one request.
	metadataTimeout = 5 * time.Second
	// refreshTimeout is how long a request waits for the metadata shards before it uses the cache.
	refreshTimeout = time.Second
	// maxRefreshes is how many topics a request reads at a time. Concurrent reads share messages.
	maxRefreshes = 256
	// partitionMemory is what a partition takes in a response.
	partitionMemory = 256
)

// FindTopic returns a topic, possibly from the cache, if the caller has a grant for one of the
// actions. Only a linearizable read reports it as missing (INV-W4).
func (c *Call) FindTopic(ctx context.Context, name string, actions ...access.Action) (*metadata.Topic, error) {
	if err := metadata.ValidTopicName(name); err != nil {
		return nil, Fail(kerr.InvalidTopicException, "%v", err)
	}
	if err := c.Ticket.Require(ctx, access.Need{Actions: actions, Name: name}); err != nil {
		return nil, err
	}
	topics := c.conn.server.deps.ControlPlane
	if t, ok := topics.CachedTopic(name); ok {
		return t, nil
	}
	return c.conn.server.ReadTopic(ctx, name)
}

// describeTopics serves Metadata. It shows an elastic topic only if asked by name, so that no
// consumer's pattern matches it.
func (s *Server) describeTopics(
	ctx context.Context,
	c *Call,
	req *kmsg.MetadataRequest,
	res *kmsg.MetadataResponse,
) error {
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	nodes := s.Nodes()
	res.Brokers, res.ClusterID = nodes.Brokers, new(s.deps.ControlPlane.CachedState().Cluster.String())
	res.ControllerID = nodes.Controller
	if req.Topics == nil || req.Version == 0 && len(req.Topics) == 0 {
		return c.addPartitioned(ctx, res, nodes)
	}
	req.Topics = dropRepeats(req.Topics)
	nameOf := func(i int) string { return *cmp.Or(req.Topics[i].Topic, new("")) }
	stale := s.refreshTopics(ctx, len(req.Topics), nameOf)
	for i, asked := range req.Topics {
		out := kmsg.NewMetadataResponseTopic()
		out.Topic, out.TopicID = new(nameOf(i)), asked.TopicID
		t, err := s.findOrCreateTopic(ctx, c, asked.Topic, req.AllowAutoTopicCreation || req.Version < 4)
		if err != nil && rpc.Retryable(err) {
			err = kerr.LeaderNotAvailable
		}
		if out.ErrorCode, _ = c.Report(ctx, err); err != nil {
			res.Topics = append(res.Topics, out)
		} else if err := c.addTopic(res, nodes, t, stale[i]); err != nil {
			return err
		}
	}
	return nil
}

// dropRepeats keeps the first mention of each topic, because each adds all its partitions to the
// response.
func dropRepeats(topics []kmsg.MetadataRequestTopic) []kmsg.MetadataRequestTopic {
	seen := map[string]bool{}
	return slices.DeleteFunc(topics, func(t kmsg.MetadataRequestTopic) bool {
		name := *cmp.Or(t.Topic, new(string(t.TopicID[:])))
		repeated := seen[name]
		seen[name] = true
		return repeated
	})
}

// refreshTopics brings the cache of n topics up to date, and reports those for which it failed.
// It skips topics that are not in the cache, because FindTopic reads them. Topics that are hidden
// from the caller count as failed without a read, since a grant can arrive before FindTopic.
func (s *Server) refreshTopics(ctx context.Context, n int, nameOf func(int) string) (stale []bool) {
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	stale = make([]bool, n)
	visible := admission.ListFilter(ctx)
	for i := range stale {
		stale[i] = !visible(nameOf(i), "")
	}
	each.Run(n, maxRefreshes, func(i int) {
		if _, ok := s.deps.ControlPlane.CachedTopic(nameOf(i)); ok && !stale[i] {
			_, err := s.ReadTopic(ctx, nameOf(i))
			stale[i] = err != nil
		}
	})
	return stale
}

// addTopic omits the ID of a stale topic, whose name another topic may have taken. A client that
// has seen two IDs for a name can refuse to use it.
func (c *Call) addTopic(res *kmsg.MetadataResponse, nodes *Nodes, t *metadata.Topic, stale bool) error {
	if !c.Ticket.ReserveResponse(int(countShown(t)-1) * partitionMemory) {
		return errNoMemory
	}
	out := kmsg.NewMetadataResponseTopic()
	if out.Topic = new(t.Name); !stale {
		out.TopicID = t.UID
	}
	nodes = c.conn.server.viewForTopic(nodes, t.Name)
	for i := range countShown(t) {
		leader := []int32{nodes.Leader(t.UID, i).NodeID()}
		out.Partitions = append(out.Partitions, kmsg.MetadataResponseTopicPartition{
			Partition: i, Leader: leader[0], LeaderEpoch: -1, Replicas: leader, ISR: leader,
		})
	}
	res.Topics = append(res.Topics, out)
	return nil
}

// addPartitioned adds the partitioned topics visible to the caller. The response cannot report an
// outage, and some clients need it for any work, so it falls back on the cache.
func (c *Call) addPartitioned(ctx context.Context, res *kmsg.MetadataResponse, nodes *Nodes) error {
	s, visible := c.conn.server, admission.ListFilter(ctx)
	topics, complete := s.listTopics(ctx)
	topics = slices.DeleteFunc(topics, func(t *metadata.Topic) bool {
		return t.Partitions.Count == 0 || !visible(t.Name, "")
	})
	stale := make([]bool, len(topics))
	if !complete {
		stale = s.refreshTopics(ctx, len(topics), func(i int) string { return topics[i].Name })
	}
	for i, t := range topics {
		cached, ok := s.deps.ControlPlane.CachedTopic(t.Name)
		if err := c.addTopic(res, nodes, t, stale[i] || !ok || cached.UID != t.UID); err != nil {
			return err
		}
	}
	return nil
}

// listTopics returns the cached topics if a metadata shard does not respond.
func (s *Server) listTopics(ctx context.Context) (topics []*metadata.Topic, complete bool) {
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	if all, err := s.deps.ControlPlane.ReadAll(ctx); err == nil {
		return slices.Collect(all.Topics()), true
	}
	for _, v := range s.deps.ControlPlane.CachedState().Ring.Vnodes {
		topics = append(topics, s.deps.ControlPlane.CachedTopics(v.ID)...)
	}
	return topics, false
}

func (s *Server) findOrCreateTopic(ctx context.Context, c *Call, name *string, create bool) (*metadata.Topic, error) {
	if name == nil {
		return nil, kerr.UnknownTopicID
	}
	t, err := c.FindTopic(ctx, *name, access.Read, access.Write, access.Manage, access.View)
	// Tools take a topic with one of these names for Kafka's own.
	if !create || !errors.Is(err, storage.ErrTopicNotFound) ||
		*name == "__consumer_offsets" || *name == "__transaction_state" {
		return t, err
	}
	if !s.cfg.AutoCreate {
		c.Warn(ctx, "a Kafka client asked for a topic that does not exist: "+
			"run `malachi topic create`, or set kafka_auto_create", "topic", access.Redact(*name))
		return nil, err
	}
	req := &v1.CreateTopicRequest{Name: *name, IfNotExists: true}
	if s.deps.ControlPlane.CachedState().Level >= partition.Level {
		req.KafkaPartitions = 1
	}
	if _, err := CallNative(ctx, c, malachiv1connect.AdminServiceCreateTopicProcedure, s.deps.Admin.CreateTopic,
		req); err != nil {
		return nil, err
	}
	return s.deps.ControlPlane.ReadTopic(ctx, *name)
}
