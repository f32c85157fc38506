// Package produce appends records to topics. Any broker accepts any request.
//
//   - append.go is the entry for all protocols, and handler.go adapts the public ProduceService.
//   - each.go appends many independent batches with one wait, and many.go adapts ProduceMany.
//   - conditional.go appends only if a key has not changed.
//   - copies.go appends the batches of mirrors.
//   - chain.go orders the requests that a producer has in flight.
//   - request.go validates the request and turns it into batches.
//   - place.go chooses the partitions of records, and tombstones.go those of tombstones.
//   - partitioner.go keeps native writers in agreement with a topic's Kafka producers.
//   - misfits.go marks the topics whose writers place keys differently.
//   - resend.go finds the records that an earlier attempt has stored in other partitions.
//   - validate.go checks schemas, and probe.go lets the retry of a stored write pass.
//   - send.go routes a batch to the primary of its range, and splits it if it spans ranges.
//   - call.go waits for the outcomes and retries in order.
//   - classify.go decides which errors are retried.
//   - zone.go steers keyless records to a primary in the caller's zone.
//   - result.go collects the outcomes.
//
// No goroutine outlives a request, and no state but caches. A batch that falls within one range is
// not re-encoded, unless the topic has a Kafka partitioner.
package produce

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/produce/holders"
	"github.com/malachilog/malachi/services/produce/retrydedup"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

const (
	// defaultDeadline limits a request unless the caller sets an earlier deadline.
	defaultDeadline = 10 * time.Second
	// maxDeadline is how long a request that waits for failovers may take if the caller allows it.
	maxDeadline = time.Minute
)

// Topics finds topics.
type Topics interface {
	CachedTopic(name string) (*metadata.Topic, bool)
	ReadTopic(ctx context.Context, name string) (*metadata.Topic, error)
	CachedActiveTopic(uid storage.TopicUID) (*metadata.Topic, error)
	CheckContact(name string) error
	Await(ctx context.Context, uid storage.TopicUID, until func(*metadata.Topic) bool) (*metadata.Topic, error)
}

// SegmentOpener ensures that a range has an open segment.
type SegmentOpener interface {
	EnsureOpenSegment(ctx context.Context, uid storage.TopicUID, id storage.RangeID) (*metadata.Segment, error)
}

// Router appends at the primary of a segment, local or remote. A rejection is either returned or
// passed to done.
type Router interface {
	Append(seg *metadata.Segment, b []byte, done func(wire.Appended, error)) error
}

// Cluster provides the feature level and the policies.
type Cluster interface {
	CachedState() *root.State
	ReadState(context.Context) (*root.State, error)
}

// Deps are the service's collaborators.
type Deps struct {
	Self          storage.BrokerID
	Topics        Topics
	SegmentOpener SegmentOpener
	Router        Router
	Cluster       Cluster
	// IsUncommitted is replica.Service.IsUncommitted. It is required for ordered requests.
	IsUncommitted func(storage.SegmentID, []byte) bool
	// IsCongested is replica.Service.IsCongested. It may be nil.
	IsCongested func(storage.SegmentID) bool
	// IsDiskSlow is rangelog.Store.IsDiskSlow. It may be nil.
	IsDiskSlow func() bool
	// Queue and Flush are those of router.Router, or nil. They let the batches of one request share
	// an fsync.
	Queue func(seg *metadata.Segment, b []byte, done func(wire.Appended, error)) error
	Flush func()
	// AppendIf is router.Router.AppendIf, and ReadLast is fetch.Service.ReadLast. They are required
	// for conditional appends.
	AppendIf func(context.Context, *metadata.Segment, *intrav1.AppendIfRequest) (*intrav1.AppendIfResponse, error)
	ReadLast func(context.Context, *v1.ReadLastRequest) (*v1.ReadLastResponse, error)
	// Scan is fetch.Service.ScanRange. It is required for partitioned topics and conditions.
	Scan holders.Scan
	// AssumePartitioner is that of package controlplane. It is required for partitioned topics.
	AssumePartitioner func(context.Context, *metadata.Topic, partition.Partitioner) (*metadata.Topic, error)
	// AddMisfits is that of package controlplane. It is required for partitioned topics.
	AddMisfits func(context.Context, *metadata.Topic, partition.Misfits) error
	// Former deduplicates across changes of the partitions or the partitioner. It may be nil.
	Former *retrydedup.Loader
	// Schemas may be nil. It needs AppendIf, and ObserveValidation, which counts records.
	Schemas           Schemas
	ObserveValidation func(accepted, refused int)
	// Logger may be nil.
	Logger *slog.Logger
	// API returns the base URL of a broker's API, or "". Servers returns those of all brokers. If
	// they are nil, responses carry no routing hints.
	API     func(storage.BrokerID) string
	Servers func() []string
	// ZoneOf returns a broker's zone. It and API are required for callers that name their zone.
	ZoneOf func(storage.BrokerID) string
	// CheckQuorum, if not nil, fails if too few brokers are reachable to commit a write to a topic.
	CheckQuorum func(topic string) error
	// AdmitSpace, if not nil, is diskspace.Service.Admit.
	AdmitSpace func(kind space.Kind, seg *metadata.Segment, bytes int) error
	// OpenInReserve is that of the coordinator. It is required for Checkpoint.
	OpenInReserve func(context.Context, storage.RangeID) error
	Now           func() time.Time
	// Observe, if not nil, is called per batch with its topic, records, bytes, outcome ("ok" or a
	// Reason), and how long its request took.
	Observe func(topic storage.TopicUID, records, bytes int, outcome string, elapsed time.Duration)
	// ObserveCondition, if not nil, is called per conditional append with its outcome, and whether
	// it read beyond the open segment.
	ObserveCondition func(outcome string, readHistory bool)
	// Trace, if not nil, is called per batch, with the outcome for Observe. It must not keep the
	// batch.
	Trace func(topic storage.TopicUID, b []byte, outcome string, began time.Time, appended storage.Time)
}

// Service implements the handlers of ProduceService, BundleService and ConditionalService.
type Service struct {
	deps    Deps
	holders *holders.Finder
	chains  chains
	// unbound has a binding for each topic whose policy is known not to exist.
	unbound sync.Map
	// settling has a channel for each topic whose partitioner is being settled, until that ends.
	settling sync.Map
	// observed has an *observation for each topic UID. observedCount bounds it.
	observed      sync.Map
	observedCount atomic.Int64
}

// New returns the service.
func New(deps Deps) *Service {
	if deps.Now == nil {
		deps.Now = time.Now
	}
	if deps.Flush == nil {
		deps.Flush = func() {}
	}
	return &Service{deps: deps, holders: holders.New(deps.Scan)}
}

func (s *Service) findTopic(ctx context.Context, name string) (*metadata.Topic, error) {
	if t, ok := s.deps.Topics.CachedTopic(name); ok {
		return t, nil
	}
	if err := metadata.ValidTopicName(name); err != nil {
		return nil, &rpc.Error{Reason: v1.Reason_INVALID_TOPIC_NAME, Cause: err}
	}
	if err := s.deps.Topics.CheckContact(name); err != nil {
		return nil, err
	}
	return s.deps.Topics.ReadTopic(ctx, name)
}
