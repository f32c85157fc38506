// Package admin serves Kafka's admin calls for topics, ACLs, passwords and the cluster. Each change
// is a call of the native API, with its grants, limits and audit event. The package has no
// goroutines or state.
package admin

import (
	"context"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// A request's timeout is kept within these bounds. Kafka finishes a change in the background, so
// clients may send 0.
const minTimeout, maxTimeout = 20 * time.Second, 5 * time.Minute

// shortWait is less than the time after which any client gives up on a request.
const shortWait = 100 * time.Millisecond

// shortAdmission is the longest admission after which the cache still stands for what a request's
// client has seen. It is too short to give up on the request and to reuse a topic's name.
const shortAdmission = time.Second

// ControlPlane provides the policies and the cached topics.
type ControlPlane interface {
	gate.StateReader
	CachedState() *root.State
	CachedTopic(name string) (*metadata.Topic, bool)
}

// Config holds the settings of the handlers.
type Config struct {
	Self storage.BrokerID
	// AutoCreate is the value of kafka.Config.AutoCreate.
	AutoCreate bool
	// IgnoreGuarantees accepts topic settings that ask for more than the policy gives.
	IgnoreGuarantees bool
}

// Deps are the collaborators of the handlers. All are required.
type Deps struct {
	Server       *kafka.Server
	ControlPlane ControlPlane
	Native       api.AdminServiceHandler
	Access       Access
	// MeasureRanges returns the retained bytes of each range of the topics.
	MeasureRanges func(context.Context, []*metadata.Topic) map[storage.RangeID]uint64
}

type service struct {
	Deps
	cfg Config
}

// Register adds the admin calls to the server, which must not be running yet.
func Register(cfg Config, deps Deps) {
	s := service{deps, cfg}
	kafka.Register(s.Server, kafka.API{Max: 2}, s.describeCluster)
	kafka.Register(s.Server, kafka.API{Max: 7}, s.createTopics)
	kafka.Register(s.Server, kafka.API{Max: 6}, s.deleteTopics)
	kafka.Register(s.Server, kafka.API{Max: 3}, s.createPartitions)
	kafka.Register(s.Server, kafka.API{Max: 4}, s.describeConfigs)
	kafka.Register(s.Server, kafka.API{Max: 1}, s.alterConfigs)
	kafka.Register(s.Server, kafka.API{Max: 2}, s.replaceConfigs)
	kafka.Register(s.Server, kafka.API{Max: 2}, s.deleteRecords)
	kafka.Register(s.Server, kafka.API{Max: 1}, s.reassignPartitions)
	kafka.Register(s.Server, kafka.API{}, listReassignments)
	kafka.Register(s.Server, kafka.API{Max: 5}, s.describeLogDirs)
	kafka.Register(s.Server, kafka.API{Max: 3}, s.describeACLs)
	kafka.Register(s.Server, kafka.API{Max: 3}, s.createACLs)
	kafka.Register(s.Server, kafka.API{Max: 3}, s.deleteACLs)
}

func (s service) describeCluster(
	ctx context.Context, c *kafka.Call, req *kmsg.DescribeClusterRequest, res *kmsg.DescribeClusterResponse,
) error {
	if req.EndpointType != res.EndpointType { // both default to brokers
		res.ErrorCode, res.ErrorMessage = c.Report(ctx,
			kafka.Fail(kerr.MismatchedEndpointType, "Malachi has no controller endpoints: use bootstrap.servers"))
		return nil
	}
	nodes := c.Nodes()
	res.ClusterID = s.ControlPlane.CachedState().Cluster.String()
	res.ControllerID = nodes.Controller
	if req.IncludeClusterAuthorizedOperations {
		res.ClusterAuthorizedOperations = c.ListClusterOperations()
	}
	for _, b := range nodes.Brokers {
		res.Brokers = append(res.Brokers,
			kmsg.DescribeClusterResponseBroker{NodeID: b.NodeID, Host: b.Host, Port: b.Port, Rack: b.Rack})
	}
	return nil
}

func withTimeout(ctx context.Context, millis int32) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, min(max(time.Duration(millis)*time.Millisecond, minTimeout), maxTimeout))
}

// readTopic is Call.FindTopic with a linearizable read.
func (s service) readTopic(
	ctx context.Context, c *kafka.Call, name string, actions ...access.Action,
) (*metadata.Topic, error) {
	if _, err := c.FindTopic(ctx, name, actions...); err != nil {
		return nil, err
	}
	return s.Server.ReadTopic(ctx, name)
}

// arrival is what the broker knew of a request's topics when it arrived. A client that has given up
// on the request may since have reused their names.
type arrival struct {
	time time.Time
	uids map[string]storage.TopicUID
}

// noteArrival runs after admission. If that was slow, only a topic's age shows that it existed on
// arrival. The age is from another broker's clock.
func noteArrival[T any](s service, c *kafka.Call, requested []T, nameOf func(T) string) arrival {
	a := arrival{c.Began, map[string]storage.TopicUID{}}
	wasQuick := time.Since(c.Began) <= shortAdmission
	certain := storage.Time(c.Began.Add(-tiering.MaxSkew).UnixNano())
	for _, each := range requested {
		t, ok := s.ControlPlane.CachedTopic(nameOf(each))
		if ok && (wasQuick || max(t.CreateTime, t.RestoreTime) < certain) {
			a.uids[t.Name] = t.UID
		}
	}
	return a
}

// readTopicToChange is readTopic for a request that must not apply to a topic which was created
// while it waited. After a shorter wait than any client's timeout, the cache was only stale. The
// caller needs the manage grant, or ACLs that allow byACL.
func (s service) readTopicToChange(
	ctx context.Context, c *kafka.Call, a arrival, name string, byACL access.Action,
) (*metadata.Topic, error) {
	t, err := s.readTopic(ctx, c, name, access.Manage, byACL)
	if err == nil && t.UID != a.uids[name] && time.Since(a.time) > shortWait {
		// Clients retry this code, and the cache is now current.
		return nil, kafka.Fail(kerr.NotController, "topic %s may be newer than the request: repeat it", name)
	}
	return t, err
}

// report is Call.Report for calls without a partition leader. It reports an outage as a timeout,
// which Connect and Streams retry.
func report(ctx context.Context, c *kafka.Call, err error) (int16, *string) {
	if _, coded := errors.AsType[*kerr.Error](err); err != nil && !coded && rpc.Retryable(err) {
		_, text, _, _ := rpc.Describe(err)
		err = kafka.Fail(kerr.RequestTimedOut, "%s", text)
	}
	return c.Report(ctx, err)
}
