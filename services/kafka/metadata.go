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
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/partition"
)

const (
	// metadataTimeout bounds the reads and topic creations of one request.
	metadataTimeout = 5 * time.Second
	// listTimeout is how long a list of all topics waits for the metadata shards.
	listTimeout = time.Second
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
		for _, t := range s.listPartitioned(ctx) {
			if err := c.addTopic(res, nodes, t); err != nil {
				return err
			}
		}
	}
	for _, asked := range req.Topics {
		out := kmsg.NewMetadataResponseTopic()
		out.Topic, out.TopicID = cmp.Or(asked.Topic, new("")), asked.TopicID
		t, err := s.findOrCreateTopic(ctx, c, asked.Topic, req.AllowAutoTopicCreation || req.Version < 4)
		if err != nil && rpc.Retryable(err) {
			err = kerr.LeaderNotAvailable
		}
		if out.ErrorCode, _ = c.Report(ctx, err); err != nil {
			res.Topics = append(res.Topics, out)
		} else if err := c.addTopic(res, nodes, t); err != nil {
			return err
		}
	}
	return nil
}

func (c *Call) addTopic(res *kmsg.MetadataResponse, nodes *Nodes, t *metadata.Topic) error {
	if !c.Ticket.ReserveResponse(int(countShown(t)-1) * partitionMemory) {
		return errNoMemory
	}
	out := kmsg.NewMetadataResponseTopic()
	out.Topic, out.TopicID = new(t.Name), t.UID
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

// listPartitioned returns the partitioned topics visible to the caller. The response cannot report
// an outage, and some clients need it for any work, so it falls back on the cache.
func (s *Server) listPartitioned(ctx context.Context) (topics []*metadata.Topic) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	if all, err := s.deps.ControlPlane.ReadAll(ctx); err == nil {
		topics = slices.Collect(all.Topics())
	} else {
		for _, v := range s.deps.ControlPlane.CachedState().Ring.Vnodes {
			topics = append(topics, s.deps.ControlPlane.CachedTopics(v.ID)...)
		}
	}
	visible := admission.ListFilter(ctx)
	return slices.DeleteFunc(topics, func(t *metadata.Topic) bool {
		return t.Partitions.Count == 0 || !visible(t.Name, "")
	})
}

func (s *Server) findOrCreateTopic(ctx context.Context, c *Call, name *string, create bool) (*metadata.Topic, error) {
	if name == nil {
		return nil, kerr.UnknownTopicID
	}
	t, err := c.FindTopic(ctx, *name, access.Read, access.Write, access.Manage, access.View)
	if !create || !errors.Is(err, storage.ErrTopicNotFound) {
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
