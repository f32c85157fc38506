// Package coordinator opens and seals the segments of the topics whose metadata shard this broker
// leads.
//
//   - reconcile.go and triggers.go find the segments to seal, and seal.go runs the seal protocol.
//   - leaders.go moves the primaries of Kafka partitions back to their leaders.
//   - handover.go moves the primaries of this broker away before it stops.
//   - placement.go chooses the replicas of the next segment, and open.go opens it.
//   - balance.go lets the loads of loads.go change that choice, and rolls segments early for them.
//   - replace.go splits and merges ranges, on request or as package autoresize decides.
//   - remove.go deletes the data of deleted topics.
//   - rpc.go forwards requests to a topic's coordinator.
//
// The loops are level-triggered and their steps idempotent, so no state has to survive a crash. Two
// coordinators that work on one range delay each other but lose no data, because the metadata
// accepts only one of two conflicting commands.
//
// Run owns all goroutines. The exported methods are safe for concurrent use.
package coordinator

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/segments/coordinator/sealqueue"
	"github.com/malachilog/malachi/services/segments/replica"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

// Config of a Coordinator.
type Config struct {
	Self storage.BrokerID
	Boot storage.Boot
	// RollInterval is the shortest time between checks of segment sizes and ages. Default 250 ms.
	RollInterval time.Duration
	// Workers limits concurrent seals, and separately concurrent opens. Those in progress share
	// their RPCs and fsyncs. Default 128.
	Workers int
	// EagerHeads opens the first segment of a range when its topic is created, so that the first
	// produce does not wait for it. False: the first produce opens it.
	EagerHeads bool
}

func (c *Config) setDefaults() {
	if c.RollInterval == 0 {
		c.RollInterval = 250 * time.Millisecond
	}
	if c.Workers == 0 {
		c.Workers = 128
	}
}

// ControlPlane reads and changes the metadata.
type ControlPlane interface {
	Topics
	Commands
	Watch() *watch.Watcher
	CachedPolicyOf(*metadata.Topic) (p root.Policy, resolved bool)
	CachedState() *root.State
	CheckContact(topic string) error
	ReadState(context.Context) (*root.State, error)
}

// Topics looks up topics and their coordinators.
type Topics interface {
	CachedTopicByUID(storage.TopicUID) (*metadata.Topic, bool)
	CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error)
	Await(ctx context.Context, uid storage.TopicUID, until func(*metadata.Topic) bool) (*metadata.Topic, error)
	// ReadTopic is a linearizable read.
	ReadTopic(ctx context.Context, name string) (*metadata.Topic, error)
	CachedTopics(vnode uint32) []*metadata.Topic
	CachedDeleting(vnode uint32) []*metadata.Topic
	Vnodes() []uint32
	Leader(vnode uint32) bool
	LeaderOf(vnode uint32) (storage.BrokerID, bool)
	CoordinatorOf(storage.TopicUID) (storage.BrokerID, bool)
}

// Commands changes the metadata of segments and topics.
type Commands interface {
	NewNonce() (metadata.Nonce, error)
	OpenSegment(context.Context, metadata.OpenSegment) (*metadata.Segment, error)
	SealSegment(context.Context, metadata.SealSegment) (controlplane.Sealed, error)
	ReplaceRanges(context.Context, metadata.ReplaceRanges) (*metadata.Topic, error)
	ForgetTopic(ctx context.Context, name string, uid storage.TopicUID) error
}

// Replicas calls the replica service of one broker.
type Replicas interface {
	Open(context.Context, wire.Open) error
	Ask(context.Context, storage.SegmentID) (serving bool, err error)
	Ping(context.Context, storage.SegmentID) error
	Drain(context.Context, storage.SegmentID) error
	Fence(ctx context.Context, id storage.SegmentID, header []byte) (rangelog.FenceResponse, error)
	Extend(
		ctx context.Context, id storage.SegmentID, holder storage.BrokerID, end storage.End,
	) (storage.End, storage.Digest, error)
	Drop(context.Context, storage.SegmentID) error
	SealedAt(context.Context, storage.SegmentID) (storage.End, error)
	Prefix(ctx context.Context, id storage.SegmentID, limit storage.End) (wire.Prefix, error)
}

// Local reports on the segments that this broker is the primary of.
type Local interface {
	Serving() []replica.Load
	Full() <-chan struct{}
}

// Store lists the replicas on this broker's disk.
type Store interface {
	ListTopic(topic storage.TopicUID) ([]storage.SegmentID, error)
}

// Backup decides which segments are sealed before their maximum age, so that they are uploaded.
type Backup interface {
	// Interval returns the lowest age at which they are sealed, or 0.
	Interval() time.Duration
	// IntervalOf returns that age for one topic.
	IntervalOf(*metadata.Topic) time.Duration
	MaySeal(*metadata.Topic, storage.SegmentID) bool
}

// Deps are a Coordinator's collaborators.
type Deps struct {
	ControlPlane ControlPlane
	// Backup may be nil.
	Backup Backup
	// Replicas returns a client for a broker, or nil if its address is unknown.
	Replicas func(storage.BrokerID) Replicas
	// Brokers returns the registered brokers with their current health.
	Brokers func() []placement.Broker
	// Rates returns the write rates of all ranges.
	Rates func() *traffic.Snapshot
	// Peers connects to the other brokers.
	Peers *rpc.Peers
	// BeforeTopicRemoval, if set, is called once a topic is deleted, whatever the state of its
	// replicas. The topic stays in the metadata until a call has succeeded.
	BeforeTopicRemoval func(context.Context, *metadata.Topic) error
	Local              Local
	Store              Store
	Logger             *slog.Logger
	Now                func() time.Time
	// AgreedTime, if set, returns the time on which most brokers agree, or false if there is none.
	AgreedTime func() (time.Time, bool)
}

// Coordinator runs the loops. See the package comment.
type Coordinator struct {
	cfg          Config
	deps         Deps
	log          *slog.Logger
	once         singleflight.Group // deduplicates concurrent opens and seals
	sealQueue    *sealqueue.Queue
	restartQueue *sealqueue.Queue // see maxRestartSeals
	opens        chan struct{}    // limits concurrent opens, which compete for the same disks
	extends      chan struct{}    // see maxExtends
	running      chan struct{}    // closed by Run
	sealLog      sealLog
	loads        loads
	sealFailed   atomic.Bool // a background seal has left its segment open since the last full pass

	mu               sync.Mutex
	group            *jobs.Group     // of Run; nil before it
	ctx              context.Context // of Run
	blocked          map[storage.RangeID]string
	busy             map[string]bool                   // names of the running spawnOne tasks
	changes          map[storage.RangeID]chan struct{} // closed when the range's split or merge ends
	eagerOpens       chan struct{}                     // limits concurrent background opens
	avoid            map[storage.RangeID]map[storage.BrokerID]avoidance
	stopping         map[storage.BrokerID]avoidance // avoided for all ranges
	sealRequestedAt  map[sealRequest]time.Time
	requestsPrunedAt time.Time
	changedAt        time.Time // see noteChange

	unconfirmed  map[storage.SegmentID]string   // why the replicas of an open segment could not be opened
	failingSince map[storage.BrokerID]time.Time // since when a broker has failed to open any replica
	inReserve    map[storage.RangeID]int        // the number of waiting calls of OpenInReserve

	lateOpens map[storage.BrokerID]map[storage.SegmentID]wire.Open // see addLateOpen
}

// New returns a coordinator. It does no I/O.
func New(cfg Config, deps Deps) *Coordinator {
	cfg.setDefaults()
	if deps.Now == nil {
		deps.Now = time.Now
	}
	c := &Coordinator{
		cfg:             cfg,
		deps:            deps,
		log:             deps.Logger,
		sealQueue:       sealqueue.New(cfg.Workers),
		restartQueue:    sealqueue.New(min(cfg.Workers, maxRestartSeals)),
		opens:           make(chan struct{}, cfg.Workers),
		extends:         make(chan struct{}, maxExtends),
		running:         make(chan struct{}),
		loads:           loads{plans: map[storage.RangeID]plan{}, aged: map[storage.SegmentID]time.Time{}},
		blocked:         map[storage.RangeID]string{},
		eagerOpens:      make(chan struct{}, cfg.Workers),
		busy:            map[string]bool{},
		changes:         map[storage.RangeID]chan struct{}{},
		avoid:           map[storage.RangeID]map[storage.BrokerID]avoidance{},
		stopping:        map[storage.BrokerID]avoidance{},
		sealRequestedAt: map[sealRequest]time.Time{},
		unconfirmed:     map[storage.SegmentID]string{},
		failingSince:    map[storage.BrokerID]time.Time{},
		inReserve:       map[storage.RangeID]int{},
		lateOpens:       map[storage.BrokerID]map[storage.SegmentID]wire.Open{},
	}
	return c
}

// Run runs the loops until ctx ends.
func (c *Coordinator) Run(ctx context.Context) error {
	g := c.startGroup(ctx)
	close(c.running)
	g.Start(ctx, "segment-reconciliation", c.reconcileLoop)
	g.Start(ctx, "segment-roll", c.rollLoop)
	g.Start(ctx, "segment-balance", c.balanceLoop)
	g.Wait()
	return nil
}

// Running returns a channel that is closed once Run has begun. Until then, seals and splits fail
// with storage.ErrClosed.
func (c *Coordinator) Running() <-chan struct{} { return c.running }

// startGroup enables spawn until ctx is done. One goroutine stays in the group until spawn is
// disabled, so that nothing is added to an empty group during Wait.
func (c *Coordinator) startGroup(ctx context.Context) *jobs.Group {
	g := new(jobs.Group)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.group, c.ctx = g, jobs.WithName(ctx, "segment-change")
	g.Go(ctx, func() {
		<-ctx.Done()
		c.mu.Lock()
		defer c.mu.Unlock()
		c.group = nil
	})
	return g
}

// spawn runs f in a goroutine owned by Run. It returns false if Run is not active. A panic of f is
// recovered, so f must send any result that is awaited in a deferred call.
func (c *Coordinator) spawn(f func(ctx context.Context)) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.group == nil || c.ctx.Err() != nil {
		return false
	}
	ctx := c.ctx
	c.group.Go(ctx, func() { f(ctx) })
	return true
}

// errPanicked makes the requests that wait for a task try again.
var errPanicked = fmt.Errorf("%w: %w", jobs.ErrPanicked, storage.ErrUnavailable)

// guard supervises work like a spawned task, even if a request has started it.
func (c *Coordinator) guard(work func()) {
	c.mu.Lock()
	job := c.ctx
	c.mu.Unlock()
	jobs.Guard(cmp.Or(job, context.Background()), work)
}

// spawnOne is like spawn, but does nothing if a task with that name is running.
func (c *Coordinator) spawnOne(uid storage.TopicUID, name string, f func(ctx context.Context)) {
	c.mu.Lock()
	busy := c.busy[name]
	c.busy[name] = true
	c.mu.Unlock()
	if busy {
		return
	}
	end := func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.busy, name)
	}
	if !c.spawn(func(ctx context.Context) {
		defer end()
		if !jobs.Try(ctx, jobs.Subject{Topic: uid, Name: name}, func() { f(ctx) }) {
			c.sealFailed.Store(true) // the next pass starts the task again
		}
	}) {
		end()
	}
}

// replicaClient returns a client for a broker's replicas, or storage.ErrUnavailable.
func (c *Coordinator) replicaClient(b storage.BrokerID) (Replicas, error) {
	w := c.deps.Replicas(b)
	if w == nil {
		return nil, fmt.Errorf("the address of broker %s is unknown: %w", b, storage.ErrUnavailable)
	}
	return w, nil
}

func (c *Coordinator) isCoordinatorOf(uid storage.TopicUID) bool {
	b, ok := c.deps.ControlPlane.CoordinatorOf(uid)
	return ok && b == c.cfg.Self
}

// brokersByID returns the registered brokers by id.
func (c *Coordinator) brokersByID() map[storage.BrokerID]placement.Broker {
	return placement.ByID(c.deps.Brokers())
}

// bootOf is the registered boot of a broker; 0 if it is not registered.
func (c *Coordinator) bootOf(b storage.BrokerID) storage.Boot {
	rec, ok := c.deps.ControlPlane.CachedState().Broker(b)
	if !ok {
		return 0
	}
	return rec.Boot
}

// listLedTopics iterates over the cached topics that this broker coordinates.
func (c *Coordinator) listLedTopics() iter.Seq[*metadata.Topic] {
	return func(yield func(*metadata.Topic) bool) {
		for _, v := range c.deps.ControlPlane.Vnodes() {
			if !c.deps.ControlPlane.Leader(v) {
				continue
			}
			for _, t := range c.deps.ControlPlane.CachedTopics(v) {
				if c.isCoordinatorOf(t.UID) && !yield(t) {
					return
				}
			}
		}
	}
}
