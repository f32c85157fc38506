package kafka

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const (
	// metadataTimeout bounds the reads and topic creations of one request.
	metadataTimeout = 5 * time.Second
	// refreshTimeout is how long a request waits for the metadata shards before it uses the cache.
	refreshTimeout = time.Second
	// maxRefreshes is how many topics a request reads at a time. Concurrent reads share messages.
	maxRefreshes = 256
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

// NameTopic returns the name of the topic with an ID. It checks no grant. Errors: UNKNOWN_TOPIC_ID,
// which never rests on a cache that lags (INV-W4), and retryable ones.
func (c *Call) NameTopic(ctx context.Context, id storage.TopicUID) (string, error) {
	topics := c.conn.server.deps.ControlPlane
	switch t, err := topics.CachedActiveTopic(id); {
	case err == nil:
		return t.Name, nil
	case id.IsZero(), errors.Is(err, storage.ErrTopicNotFound):
		return "", kerr.UnknownTopicID
	}
	if c.readAll == nil {
		c.readAll = sync.OnceValues(func() (*metadata.Catalog, error) {
			ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
			defer cancel()
			return topics.ReadAll(ctx)
		})
	}
	all, err := c.readAll()
	if err != nil {
		return "", fmt.Errorf("find a topic by its ID: %s: %w", storage.Text(err), storage.ErrUnavailable)
	}
	if t, _ := all.FindTopic(id); t != nil {
		return t.Name, nil
	}
	return "", kerr.UnknownTopicID
}

// describeTopics serves Metadata.
func (s *Server) describeTopics(
	ctx context.Context,
	c *Call,
	req *kmsg.MetadataRequest,
	res *kmsg.MetadataResponse,
) error {
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	nodes := c.Nodes()
	res.Brokers, res.ClusterID = nodes.Brokers, new(s.deps.ControlPlane.CachedState().Cluster.String())
	res.ControllerID = nodes.Controller
	defer c.addOperations(req, res)
	if req.Topics == nil || (req.Version == 0 && len(req.Topics) == 0) {
		return c.addAllTopics(ctx, res, nodes)
	}
	names, failures := make([]string, len(req.Topics)), make([]error, len(req.Topics))
	for i, requested := range req.Topics {
		names[i] = *cmp.Or(requested.Topic, new(""))
		if isByID(requested) {
			names[i], failures[i] = c.NameTopic(ctx, requested.TopicID)
		}
	}
	stale := s.refreshTopics(ctx, len(names), func(i int) string { return names[i] })
	for i, requested := range req.Topics {
		var t *metadata.Topic
		err := failures[i]
		if err == nil {
			create := !isByID(requested) && (req.AllowAutoTopicCreation || req.Version < 4)
			t, err = s.findOrCreateTopic(ctx, c, names[i], create)
		}
		c.noteFailure(names[i], err)
		if isByID(requested) &&
			(errors.Is(err, storage.ErrTopicNotFound) || (err == nil && t.UID != requested.TopicID)) {
			err = kerr.UnknownTopicID
		} else if err != nil && rpc.Retryable(err) {
			err = kerr.LeaderNotAvailable
		}
		out := kmsg.NewMetadataResponseTopic()
		out.Topic, out.TopicID = requested.Topic, requested.TopicID
		if req.Version < 12 {
			out.Topic = cmp.Or(out.Topic, new("")) // it cannot be null
		}
		out.ErrorCode, _ = c.Report(ctx, err)
		if err != nil {
			res.Topics = append(res.Topics, out)
		} else if err := c.addTopic(res, nodes, t, stale[i] && !isByID(requested)); err != nil {
			return err
		}
	}
	return nil
}

// isByID allows for Java, which sends an empty name with an ID.
func isByID(t kmsg.MetadataRequestTopic) bool {
	return t.Topic == nil || (*t.Topic == "" && t.TopicID != [16]byte{})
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
// has seen two IDs for a name can refuse to use it. Java and librdkafka do not, and need an ID.
func (c *Call) addTopic(res *kmsg.MetadataResponse, nodes *Nodes, t *metadata.Topic, stale bool) error {
	s, count := c.conn.server, countShown(t)
	factor := CountReplicas(s.deps.ControlPlane.CachedState(), t)
	if err := c.ReserveEntries(int(count), len(t.Name)+int(count)*factor*8); err != nil {
		return err
	}
	out := kmsg.NewMetadataResponseTopic()
	out.Topic = new(t.Name)
	if !stale || c.conn.library.adoptsTopicIDs {
		out.TopicID = t.UID
	}
	nodes, out.Partitions = s.viewForTopic(nodes, t.Name), make([]kmsg.MetadataResponseTopicPartition, count)
	for i := range count {
		replicas, online := nodes.ListReplicas(t, i, factor)
		out.Partitions[i] = kmsg.MetadataResponseTopicPartition{
			Partition: i, Leader: replicas[0], LeaderEpoch: -1, Replicas: replicas, ISR: replicas[:online],
			OfflineReplicas: replicas[online:],
		}
	}
	res.Topics = append(res.Topics, out)
	return nil
}

// addAllTopics adds the topics visible to the caller. The response cannot report an outage, and
// some clients need it for any work, so it falls back on the cache.
func (c *Call) addAllTopics(ctx context.Context, res *kmsg.MetadataResponse, nodes *Nodes) error {
	s, visible := c.conn.server, admission.ListFilter(ctx)
	topics, complete := s.ListTopics(ctx)
	topics = slices.DeleteFunc(topics, func(t *metadata.Topic) bool {
		return !visible(t.Name, "") || (t.Partitions.Count == 0 && !c.listsElastic(t.Name))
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
		if t.Partitions.Count == 0 && c.conn.library.wantsElasticMarked {
			added := &res.Topics[len(res.Topics)-1]
			added.ErrorCode, added.Partitions = kerr.InvalidTopicException.Code, nil
		}
	}
	return nil
}

// listsElastic reports whether a list of all topics has a visible elastic topic. A consumer whose
// pattern matches the topic must fail, as if it had named it. An error in the list would not do:
// some clients ignore it, and others fail although they do not consume the topic. Callers who may
// not read the topic, such as monitors, would only fail to get its offsets.
func (c *Call) listsElastic(name string) bool {
	switch s := c.conn.server; {
	case c.conn.library.wantsElasticMarked:
		return true
	case !c.permits(name, access.ToRead...):
		return false
	case s.OmitsElastic():
		s.NoteOmission(Omission{ClientID: c.ClientID})
		return false
	}
	return true
}

// ListTopics returns all topics, or the cached ones if a metadata shard does not respond. It checks
// no grant.
func (s *Server) ListTopics(ctx context.Context) (topics []*metadata.Topic, complete bool) {
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	if all, err := s.deps.ControlPlane.ReadAll(ctx); err == nil {
		topics, complete = slices.Collect(all.Topics()), true
	} else {
		for _, v := range s.deps.ControlPlane.CachedState().Ring.Vnodes {
			topics = append(topics, s.deps.ControlPlane.CachedTopics(v.ID)...)
		}
	}
	return slices.DeleteFunc(topics, (*metadata.Topic).IsStaging), complete
}

func (s *Server) findOrCreateTopic(ctx context.Context, c *Call, name string, create bool) (*metadata.Topic, error) {
	t, err := c.FindTopic(ctx, name, access.ToSeeTopic...)
	// Tools take a topic with one of these names for Kafka's own.
	if !create || !errors.Is(err, storage.ErrTopicNotFound) ||
		name == "__consumer_offsets" || name == "__transaction_state" {
		return t, err
	}
	if !s.cfg.AutoCreate {
		c.Warn(ctx, "a Kafka client asked for a topic that does not exist: "+
			"run `malachi topic create`, or set kafka_auto_create", "topic", access.Redact(name))
		return nil, err
	}
	req := &v1.CreateTopicRequest{Name: name, IfNotExists: true, KafkaPartitions: s.cfg.DefaultPartitions}
	if _, err := CallNative(ctx, c, malachiv1connect.AdminServiceCreateTopicProcedure, s.deps.Admin.CreateTopic,
		req); err != nil {
		return nil, err
	}
	return s.deps.ControlPlane.ReadTopic(ctx, name)
}
