package kafka

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
)

const (
	// metadataTimeout bounds the reads and topic creations of one request.
	metadataTimeout = 5 * time.Second
	// elasticPartitions is the number of partitions that an elastic topic shows.
	elasticPartitions = 1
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
	if err := topics.CheckContact(name); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	return topics.ReadTopic(ctx, name)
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
	res.ControllerID = nodes.Leader(storage.TopicUID{}, 0).NodeID() // any broker can act as one
	for _, asked := range req.Topics {
		out := kmsg.NewMetadataResponseTopic()
		out.Topic, out.TopicID = cmp.Or(asked.Topic, new("")), asked.TopicID
		t, err := s.findOrCreateTopic(ctx, c, asked.Topic, req.AllowAutoTopicCreation || req.Version < 4)
		if err != nil && rpc.Retryable(err) {
			err = kerr.LeaderNotAvailable
		}
		if out.ErrorCode, _ = c.Report(ctx, err); err == nil {
			out.TopicID = t.UID
			for i := range int32(elasticPartitions) {
				leader := []int32{nodes.Leader(t.UID, i).NodeID()}
				out.Partitions = append(out.Partitions, kmsg.MetadataResponseTopicPartition{
					Partition: i, Leader: leader[0], LeaderEpoch: -1, Replicas: leader, ISR: leader,
				})
			}
		}
		res.Topics = append(res.Topics, out)
	}
	return nil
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
	if _, err := CallNative(ctx, c, malachiv1connect.AdminServiceCreateTopicProcedure, s.deps.Admin.CreateTopic,
		&v1.CreateTopicRequest{Name: *name, IfNotExists: true}); err != nil {
		return nil, err
	}
	return s.deps.ControlPlane.ReadTopic(ctx, *name)
}
