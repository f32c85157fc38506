// Package groups serves the consumer group APIs of the Kafka protocol.
//
//   - coordinator.go runs a membership.Group for each group that this broker coordinates, and
//     run.go applies their timeouts.
//   - members.go serves the members of the classic protocol, and consumers.go those of the consumer
//     protocol (KIP-848).
//   - subscriptions.go finds the topics that the coordinator may assign to a member, and
//     patterns.go matches their names.
//   - offsets.go serves commits, and manage.go the calls of tools.
//   - transactions.go serves the commits in transactions.
//
// Offsets and generations are durable in the metadata before a client receives them. Run
// owns the background goroutines.
package groups

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"log/slog"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/consumer"
	"github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/services/transactions"
	"github.com/malachilog/malachi/storage"
)

// metadataTimeout bounds the reads and commands of one step.
const metadataTimeout = 5 * time.Second

// Memberships stores the members of groups.
type Memberships interface {
	ReadKafkaGroup(ctx context.Context, name string) (membership.Record, error)
	PutKafkaGroup(context.Context, metadata.PutKafkaGroup) error
	CachedKafkaGroup(name string) membership.Record
	CachedKafkaGroups(yield func(string, membership.Record) bool)
	WatchKafkaGroups() *watch.Watcher
	LeaderOfName(name string) (storage.BrokerID, bool)
	CheckContact(name string) error
}

// ControlPlane provides the metadata.
type ControlPlane interface {
	Memberships
	CachedState() *root.State
	CachedTopic(name string) (*metadata.Topic, bool)
	CachedTopicsOfAllShards() iter.Seq[*metadata.Topic]
	CachedGroup(metadata.GroupID) *group.Group
	ReadAll(context.Context) (*metadata.Catalog, error)
	ReadGroup(ctx context.Context, topic, name string) (*metadata.Topic, *group.Group, error)
	ChangeGroup(context.Context, metadata.GroupChange) (*group.Group, error)
	CheckGroupChange(metadata.GroupChange) error
}

// DefaultSessionTimeout is Kafka's default of group.consumer.session.timeout.ms.
const DefaultSessionTimeout = 45 * time.Second

// Config holds the settings of a Service.
type Config struct {
	Self storage.BrokerID
	// SessionTimeout applies to the members of the consumer protocol that join at this broker.
	// Default: DefaultSessionTimeout.
	SessionTimeout time.Duration
}

// Deps are the collaborators of a Service. All are required.
type Deps struct {
	Server       *kafka.Server
	ControlPlane ControlPlane
	Native       malachiv1connect.GroupServiceHandler
	Transactions *transactions.Service
	// AwaitOffsets and LogReset are those of the native group service.
	AwaitOffsets func(ctx context.Context, t *metadata.Topic, name string) error
	LogReset     func(_ context.Context, _ *metadata.Topic, name string, previous *group.Group, _ group.Change, _ error)
	Logger       *slog.Logger
}

// Service is the group coordinator of one broker.
type Service struct {
	self      storage.BrokerID
	sessionMS int32
	deps      Deps
	started   time.Time
	slots     sync.Map // group name -> *slot
	patterns  *patterns
}

// New adds the group APIs to the server. It starts nothing.
func New(cfg Config, deps Deps) *Service {
	s := &Service{
		self: cfg.Self, sessionMS: int32(cmp.Or(cfg.SessionTimeout, DefaultSessionTimeout).Milliseconds()), deps: deps,
		started: time.Now(),
	}
	s.patterns = newPatterns(s.listNames)
	kafka.Register(deps.Server, kafka.API{Max: 6}, s.findCoordinator)
	kafka.Register(deps.Server, kafka.API{Max: 9, TooLarge: kerr.GroupMaxSizeReached}, s.join)
	kafka.Register(deps.Server, kafka.API{
		Max: 5, MaxBytes: classic.MaxBytes, TooLarge: kerr.GroupMaxSizeReached, CountOpaqueBytes: countAssignedBytes,
	}, s.sync)
	kafka.Register(deps.Server, kafka.API{Max: 4}, s.heartbeat)
	kafka.Register(deps.Server, kafka.API{Max: 5}, s.leave)
	kafka.Register(deps.Server, kafka.API{Max: 1, TooLarge: kerr.GroupMaxSizeReached}, s.consumerHeartbeat)
	kafka.Register(deps.Server, kafka.API{Max: 1}, s.describeConsumerGroups)
	kafka.Register(deps.Server, kafka.API{Min: 1, Max: 10, TooLarge: kerr.InvalidCommitOffsetSize}, s.commit)
	kafka.Register(deps.Server, kafka.API{Min: 1, Max: 10}, s.fetchOffsets)
	kafka.Register(deps.Server, kafka.API{Max: 5, TooLarge: kerr.InvalidCommitOffsetSize}, s.commitInTransaction)
	kafka.Register(deps.Server, kafka.API{}, s.deleteOffsets)
	kafka.Register(deps.Server, kafka.API{Max: 5}, s.listGroups)
	kafka.Register(deps.Server, kafka.API{Max: 6}, s.describeGroups)
	kafka.Register(deps.Server, kafka.API{Max: 3}, s.deleteGroups)
	return s
}

// authorize checks a group's name, and that the caller may join it.
func (s *Service) authorize(ctx context.Context, c *kafka.Call, name string) error {
	return s.require(ctx, c, name, []access.Action{access.Group, access.GroupRead})
}

// The actions that allow seeing and deleting a group. An ACL for joining does not allow deletion.
var (
	toDescribe = []access.Action{access.Group, access.View, access.GroupDescribe}
	toDelete   = []access.Action{access.Group, access.GroupDelete}
)

// require checks a group's name, and that the caller has one of the actions.
func (s *Service) require(ctx context.Context, c *kafka.Call, name string, actions []access.Action) error {
	if err := checkName(ctx, c, name); err != nil {
		return err
	}
	err := c.Ticket.Require(ctx, access.Need{Actions: actions, Name: access.EscapeGroup(name)})
	if denial, ok := errors.AsType[*access.Denial](err); ok {
		return kafka.Fail(kerr.GroupAuthorizationFailed, "%s", denial.Text)
	}
	return err
}

func checkName(ctx context.Context, c *kafka.Call, name string) error {
	invalid := group.CheckKafkaName(name)
	if invalid == nil {
		return nil
	}
	c.Warn(ctx, "refused the group.id of a Kafka client", "error", storage.Text(invalid))
	return kafka.Fail(kerr.InvalidGroupID, "%s", storage.Text(invalid))
}

// refusals assigns Kafka's codes. Most responses have no messages, so some causes are logged.
var refusals = []struct {
	cause  error
	code   *kerr.Error
	logged bool
}{
	{classic.ErrUnknownMember, kerr.UnknownMemberID, false},
	{classic.ErrIDRequired, kerr.MemberIDRequired, false},
	{classic.ErrGeneration, kerr.IllegalGeneration, false},
	{classic.ErrRebalancing, kerr.RebalanceInProgress, false},
	{classic.ErrClosed, kerr.NotCoordinator, false},
	{group.ErrOvertaken, kerr.NotCoordinator, false},
	{classic.ErrNotEmpty, kerr.NonEmptyGroup, false},
	{classic.ErrFenced, kerr.FencedInstanceID, true},
	{classic.ErrProtocol, kerr.InconsistentGroupProtocol, true},
	{classic.ErrSession, kerr.InvalidSessionTimeout, true},
	{classic.ErrInstance, kerr.InvalidRequest, true},
	{classic.ErrFull, kerr.GroupMaxSizeReached, true},
	{consumer.ErrFencedEpoch, kerr.FencedMemberEpoch, false},
	{consumer.ErrStaleEpoch, kerr.StaleMemberEpoch, false},
	{consumer.ErrBusy, kerr.CoordinatorLoadInProgress, false},
	{consumer.ErrUnreleased, kerr.UnreleasedInstanceID, true},
	{consumer.ErrAssignor, kerr.UnsupportedAssignor, true},
	{consumer.ErrIncompatible, kerr.InconsistentGroupProtocol, true},
	{group.ErrOtherKind, kerr.InconsistentGroupProtocol, true},
	{group.ErrMembers, kerr.NonEmptyGroup, false},
	{storage.ErrTooLarge, kerr.InvalidCommitOffsetSize, true},
}

// report returns the code for an error about a group, or 0 for nil.
func report(ctx context.Context, c *kafka.Call, name string, err error) int16 {
	code, _ := explain(ctx, c, name, err)
	return code
}

// explain is report for a response that also has a message.
func explain(ctx context.Context, c *kafka.Call, name string, err error) (int16, *string) {
	for _, r := range refusals {
		if errors.Is(err, r.cause) {
			if r.logged {
				c.Warn(
					ctx,
					"refused a Kafka group request with "+r.code.Message,
					"group",
					access.Redact(name),
					"error",
					err,
				)
			}
			err = kafka.Fail(r.code, "%s", storage.Text(err))
		}
	}
	if isTransient(err) {
		err = kerr.NotCoordinator
	}
	return c.Report(ctx, err)
}

func isTransient(err error) bool {
	if _, hasKafkaCode := errors.AsType[*kerr.Error](err); err == nil || hasKafkaCode {
		return false
	}
	isInterrupted := errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled)
	return rpc.Retryable(err) || errors.Is(err, storage.ErrOutcomeUnknown) || isInterrupted
}

func orEmpty(s *string) string {
	if s == nil {
		return ""
	}
	return *s
}

func orNull(s string) *string {
	if s == "" {
		return nil
	}
	return &s
}
