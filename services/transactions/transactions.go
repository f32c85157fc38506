// Package transactions runs the protocol of package internal/core/transaction in a broker. Any
// broker serves any transactional ID.
//
//   - native.go serves Transact, and manage.go the calls of operators.
//   - target.go refuses topics that could not take a publication.
//   - staging.go writes to the staging topic, and trim.go deletes from it.
//   - drain.go serves erasures, and layout.go the addition of partitions.
//   - publisher.go runs publications, which outlive their requests.
//   - run.go applies timeouts, and takes over the publications of failed brokers.
//
// Run owns all goroutines. All durable state is in the metadata and the staging topic.
package transactions

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// The defaults of Config.
const (
	DefaultMaxTimeout = time.Hour
	DefaultMaxBytes   = 2 << 30
)

// maxDeciding limits the commits that a broker proposes at a time. The table does not show them
// yet, so a topic can exceed its share of the lanes by that many.
const maxDeciding = 32

// Config holds the settings of a Service. Zero values stand for the defaults.
type Config struct {
	Self storage.BrokerID
	// MaxTimeout limits the timeout that a Kafka producer asks for.
	MaxTimeout time.Duration
	// MaxBytes limits the span of a transaction in the staging topic.
	MaxBytes uint64
}

// Replicas reads segments. See router.InZone for the contracts.
type Replicas interface {
	Served(context.Context, *metadata.Segment) (storage.End, error)
	ReadBelow(
		ctx context.Context, seg *metadata.Segment, from storage.Offset, committed storage.End, maxBytes int,
		alloc func(n int) []byte,
	) ([]reader.Batch, storage.End, error)
}

// Deps are the collaborators of a Service. All are required.
type Deps struct {
	ControlPlane *controlplane.ControlPlane
	Produce      *produce.Service
	Replicas     Replicas
	Admission    *admission.Controller
	// PreparePosition is groups.Service.PreparePosition.
	PreparePosition func(context.Context, *v1.TransactPosition) (
		*metadata.Topic, transaction.Position, func(context.Context) error, error)
	// SaveProducers is compactor.Service.SaveProducers.
	SaveProducers func(context.Context, *metadata.Topic, *metadata.Range, storage.Offset) error
	// NextPolicy is coordinator.Coordinator.NextPolicy.
	NextPolicy func(*metadata.Range) (root.Policy, error)
	// RequestSeal does not block.
	RequestSeal func(storage.SegmentID)
	// Impaired reports whether a broker is down or degraded.
	Impaired func(storage.BrokerID) bool
	// CheckSpace is diskspace.Service.CheckStaging.
	CheckSpace func(*metadata.Topic, []*metadata.Range) error
	// ClockFault returns the reason to distrust this broker's clock, or "".
	ClockFault func() string
	Logger     *slog.Logger
	// Supervisor recovers the panics of tasks that requests start. It may be nil.
	Supervisor *jobs.Supervisor
}

// Service implements malachiv1connect.TransactionServiceHandler, and the transactions of the Kafka
// listener. It is safe for concurrent use.
type Service struct {
	// Coordinator serves Kafka's calls. Its Init needs EnsureStaging.
	Coordinator transaction.Coordinator

	cfg      Config
	deps     Deps
	cp       *controlplane.ControlPlane
	work     *tasks.Group
	warnings pause.Limiter
	counters counters
	spares   spares
	// deciding has an element for each commit that is being proposed.
	deciding chan struct{}

	trimming atomic.Bool
	// firstNative is the native staging partition that this broker tries first.
	firstNative atomic.Uint32
	stuckNative atomic.Uint64 // see findStuckNative

	mu         sync.Mutex
	publishers map[transaction.Commit]*publisher
	confirmed  lru.Map[confirmation, bool]
}

// New returns the service. It does no I/O.
func New(cfg Config, deps Deps) *Service {
	cfg.MaxTimeout, cfg.MaxBytes = cmp.Or(cfg.MaxTimeout, DefaultMaxTimeout), cmp.Or(cfg.MaxBytes, DefaultMaxBytes)
	s := &Service{
		cfg: cfg, deps: deps, cp: deps.ControlPlane, work: tasks.NewGroup(),
		deciding:   make(chan struct{}, maxDeciding),
		publishers: map[transaction.Commit]*publisher{}, spares: spares{byOwner: map[uint64][]transaction.Request{}},
	}
	s.Coordinator = transaction.Coordinator{Env: env{s}, Self: cfg.Self}
	return s
}

// MaxTimeout returns the setting.
func (s *Service) MaxTimeout() time.Duration { return s.cfg.MaxTimeout }

// EnsureStaging creates the staging topic at its first use. Its errors are retryable.
func (s *Service) EnsureStaging(ctx context.Context) error {
	_, err := s.cp.EnsureStaging(ctx)
	return err
}

// EnsureRole gives a topic a role before a transaction names it. t may come from the cache.
func (s *Service) EnsureRole(ctx context.Context, t *metadata.Topic, role topicconfig.Roles) error {
	if t.Transactions.Has(role) {
		return nil
	}
	updated, err := s.cp.UpdateTopic(ctx,
		controlplane.TopicUpdate{Name: t.Name, UID: t.UID, Update: topicconfig.Update{Transactions: role}})
	if err == nil && updated.Partitions.Count < t.Partitions.Count {
		return fmt.Errorf("topic %s has just been made elastic: %w", t.Name, storage.ErrUnavailable)
	}
	return err
}

// env implements transaction.Env.
type env struct{ *Service }

func (e env) CachedTable() *transaction.Table { return e.cp.CachedTransactions() }

func (e env) ReadTable(ctx context.Context) (*transaction.Table, error) {
	return e.cp.ReadTransactions(ctx)
}

func (e env) Put(ctx context.Context, expect uint64, next transaction.Record) error {
	if next.State == transaction.Committing && next.Commit == (transaction.Commit{}) {
		return e.decide(ctx, expect, next)
	}
	err := e.cp.PutTransaction(ctx, expect, next)
	if err == nil && next.State == transaction.Idle {
		e.counters.ended[next.Last].Add(1)
	}
	return err
}

// decide is Put for a record that takes a lane.
func (e env) decide(ctx context.Context, expect uint64, next transaction.Record) error {
	select {
	case e.deciding <- struct{}{}:
		defer func() { <-e.deciding }()
	case <-ctx.Done():
		return transaction.ErrNoLane
	}
	table := e.CachedTable()
	// A Kafka transaction is refused earlier, at its batches. Once those are acknowledged, a
	// timeout would lose the records of a sink.
	if next.Native {
		if err := table.CheckBlocked(&next); err != nil {
			return err
		}
	}
	if err := table.CheckLaneShare(&next); err != nil {
		return err
	}
	return e.cp.PutTransaction(ctx, expect, next)
}

func (e env) Detach(step func(context.Context)) {
	e.startTask(publicationJob, func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, commandTimeout)
		defer cancel()
		step(ctx)
	})
}

func (env) Pause(ctx context.Context, n int) error {
	const limit = 128 * time.Millisecond
	wait := min(time.Millisecond<<min(n, 10), limit)
	return pause.For(ctx, wait/2+rand.N(wait/2))
}

func (env) Random() uint64 { return rand.Uint64() }

func (env) Now() storage.Time { return now() }

func now() storage.Time { return storage.Time(time.Now().UnixNano()) }
