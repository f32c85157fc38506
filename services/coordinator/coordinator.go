// Package coordinator looks after the topics whose metadata this broker leads:
//
//   - reconcile.go looks for open segments that are due for a pass, and due.go decides which are; pass.go closes one;
//   - place.go chooses the brokers for the next segment of a range, and open.go opens it there;
//   - copies.go keeps as many copies of sealed segments as the policy wants;
//   - resolve.go carries out what an operator says of lost copies, and loss.go decides what is lost;
//   - call.go is how brokers ask each other's coordinators.
//
// Every broker, leader or not, also brings its own copies to what is recorded: see package upkeep. And it asks for splits of ranges that have become too busy: see package
// growth.
//
// All of this is done by loops. A loop compares what is recorded with what is there, does the first missing thing, and looks again. Doing a thing twice does no harm, so a
// crash at any point needs nothing but another look. Nothing of a coordinator survives a restart. Two of them at work on one range cost each other time, never data: of
// two commands the record takes one.
//
// Run owns all goroutines. The exported methods may be called from any goroutine.
package coordinator

import (
	"context"
	"fmt"
	"iter"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/singleflight"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/coordinator/autosplit"
	"github.com/malachilog/malachi/services/coordinator/sealqueue"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/services/replica"
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

// Config of a Coordinator.
type Config struct {
	Self storage.BrokerID
	Boot storage.Boot
	// RollInterval is how often sizes and ages are looked at. Default 250 ms.
	RollInterval time.Duration
	// Workers bounds the passes that are at work at once, and the segments that are being opened. Default 16.
	Workers int
	// SettleTime is how long enough brokers must be there before a set that is too small is rolled. Default 60 s.
	SettleTime time.Duration
	// SplitAfter is how long a range must get more than its policy's rates before it is split by itself. Default 1 min.
	SplitAfter time.Duration
	// EagerHeads opens the first segment of a range when its topic is created, so that the first produce does not wait for it. False: the first
	// produce opens it.
	EagerHeads bool
}

func (c *Config) setDefaults() {
	if c.RollInterval == 0 {
		c.RollInterval = 250 * time.Millisecond
	}
	if c.Workers == 0 {
		c.Workers = 16
	}
	if c.SettleTime == 0 {
		c.SettleTime = time.Minute
	}
	if c.SplitAfter == 0 {
		c.SplitAfter = time.Minute
	}
}

// ControlPlane is the metadata: topics, what changes them, and policies.
type ControlPlane interface {
	Topics
	Commands
	Watch() *watch.Watcher
	CachedPolicyOf(*metadata.Topic) (p root.Policy, resolved bool)
	CachedState() *root.State
	ReadState(context.Context) (*root.State, error)
}

// Topics finds topics, and who coordinates them.
type Topics interface {
	CachedTopicByUID(storage.TopicUID) (*metadata.Topic, bool)
	CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error)
	Await(ctx context.Context, uid storage.TopicUID, until func(*metadata.Topic) bool) (*metadata.Topic, error)
	// ReadTopic reads a topic behind everything that was decided before the call.
	ReadTopic(ctx context.Context, name string) (*metadata.Topic, error)
	CachedTopics(vnode uint32) []*metadata.Topic
	CachedDeleting(vnode uint32) []*metadata.Topic
	Vnodes() []uint32
	Leader(vnode uint32) bool
	CoordinatorOf(storage.TopicUID) (storage.BrokerID, bool)
}

// Commands changes the records of segments and topics.
type Commands interface {
	NewNonce() (metadata.Nonce, error)
	OpenSegment(context.Context, metadata.OpenSegment) (*metadata.Segment, error)
	SealSegment(context.Context, metadata.SealSegment) (controlplane.Sealed, error)
	ReplaceRanges(context.Context, metadata.ReplaceRanges) (*metadata.Topic, error)
	ForgetTopic(ctx context.Context, name string, uid storage.TopicUID) error
}

// Replicas is the way to the replicas of one broker.
type Replicas interface {
	Open(context.Context, wire.Open) error
	Ask(context.Context, storage.SegmentID) (serving bool, err error)
	Drain(context.Context, storage.SegmentID) error
	Fence(ctx context.Context, id storage.SegmentID, header []byte) (rangelog.Vote, error)
	Extend(ctx context.Context, id storage.SegmentID, holder storage.BrokerID, end storage.End) (storage.End, storage.Digest, error)
	Drop(context.Context, storage.SegmentID) error
}

// Local is what only the own broker's replicas are asked for.
type Local interface {
	Serving() []replica.Load
	Traffic(busy map[storage.RangeID]bool) map[storage.RangeID]replica.Traffic
	Full() <-chan struct{}
}

// Store lists what lies on this broker's disk.
type Store interface {
	ListTopic(topic storage.TopicUID) ([]storage.SegmentID, error)
}

// Deps are a Coordinator's collaborators.
type Deps struct {
	ControlPlane ControlPlane
	// Replicas returns the way to a broker, or nil if there is none now.
	Replicas func(storage.BrokerID) Replicas
	// Brokers are the brokers as placement sees them: registered ones, with what membership knows of them.
	Brokers func() []placement.Broker
	// Peers is the way to the other brokers' coordinators.
	Peers *rpc.Peers
	// BeforeTopicRemoval is told of a deleted topic before it is forgotten; if it fails the topic stays and is tried again. Nil: nobody is told.
	BeforeTopicRemoval func(context.Context, *metadata.Topic) error
	Local              Local
	Store              Store
	Logger             *slog.Logger
	Now                func() time.Time
}

// Coordinator runs the loops. See the package comment.
type Coordinator struct {
	cfg       Config
	deps      Deps
	log       *slog.Logger
	once      singleflight.Group // one open or pass per range at a time
	sealQueue *sealqueue.Queue
	opens     chan struct{} // bounds how many segments are opened at once: each takes of what all of them need

	history history

	mu         sync.Mutex
	group      *errgroup.Group // of Run; nil before it
	ctx        context.Context // of Run
	blocked    map[storage.RangeID]string
	busy       map[string]bool                                    // what spawnOne runs
	changes    map[storage.RangeID]chan struct{}                  // ranges that are being replaced; closed when that is over
	eagerOpens chan struct{}                                      // bounds how many first segments are opened at once
	avoid      map[storage.RangeID]map[storage.BrokerID]time.Time // not to be placed there until then
	asked      map[storage.SegmentID]time.Time                    // when this broker last asked for a pass

	unconfirmed  map[storage.SegmentID]string   // why the replicas of an open segment could not be opened
	failingSince map[storage.BrokerID]time.Time // since when a broker has failed to open any replica
}

// New returns a coordinator. It does no I/O.
func New(cfg Config, deps Deps) *Coordinator {
	cfg.setDefaults()
	if deps.Now == nil {
		deps.Now = time.Now
	}
	c := &Coordinator{
		cfg: cfg, deps: deps, log: deps.Logger, sealQueue: sealqueue.New(cfg.Workers), opens: make(chan struct{}, cfg.Workers), blocked: map[storage.RangeID]string{},
		eagerOpens: make(chan struct{}, cfg.Workers), busy: map[string]bool{}, changes: map[storage.RangeID]chan struct{}{},
		avoid: map[storage.RangeID]map[storage.BrokerID]time.Time{}, history: history{settle: cfg.SettleTime, rolled: map[storage.RangeID]time.Time{}},
		asked: map[storage.SegmentID]time.Time{}, unconfirmed: map[storage.SegmentID]string{},
		failingSince: map[storage.BrokerID]time.Time{},
	}
	return c
}

// Run runs the loops until ctx ends.
func (c *Coordinator) Run(ctx context.Context) error {
	g, ctx := c.startGroup(ctx)
	g.Go(func() error { c.reconcileLoop(ctx); return nil })
	g.Go(func() error { c.rollLoop(ctx); return nil })
	g.Go(func() error {
		autosplit.New(c.cfg.SplitAfter, autosplit.Deps{Traffic: c.deps.Local.Traffic, Rates: c.splitThresholds, Split: c.startAutoSplit, Now: c.deps.Now}).Run(ctx)
		return nil
	})
	return g.Wait()
}

// startGroup lets spawn work until ctx ends. The group has a member until spawn takes nothing more: nothing joins it while it is waited for with none left.
func (c *Coordinator) startGroup(ctx context.Context) (*errgroup.Group, context.Context) {
	g, ctx := errgroup.WithContext(ctx)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.group, c.ctx = g, ctx
	g.Go(func() error {
		<-ctx.Done()
		c.mu.Lock()
		defer c.mu.Unlock()
		c.group = nil
		return nil
	})
	return g, ctx
}

// spawn runs f within Run. False: Run has not begun or is ending.
func (c *Coordinator) spawn(f func(ctx context.Context)) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.group == nil || c.ctx.Err() != nil {
		return false
	}
	ctx := c.ctx
	c.group.Go(func() error { f(ctx); return nil })
	return true
}

// spawnOne runs f within Run, unless work of that name is under way.
func (c *Coordinator) spawnOne(name string, f func(ctx context.Context)) {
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
		f(ctx)
	}) {
		end()
	}
}

// replicaClient is the path to a broker's replicas. storage.ErrUnavailable: there is none now.
func (c *Coordinator) replicaClient(b storage.BrokerID) (Replicas, error) {
	w := c.deps.Replicas(b)
	if w == nil {
		return nil, fmt.Errorf("broker %s is not there: %w", b, storage.ErrUnavailable)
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

// listLedTopics are the topics that this broker knows of, or only those that it leads.
func (c *Coordinator) listLedTopics() iter.Seq[*metadata.Topic] {
	return func(yield func(*metadata.Topic) bool) {
		for _, v := range c.deps.ControlPlane.Vnodes() {
			for _, t := range c.deps.ControlPlane.CachedTopics(v) {
				if c.isCoordinatorOf(t.UID) && !yield(t) {
					return
				}
			}
		}
	}
}
