// Package tiertest runs the tiered storage of three brokers on a fake clock, for the tests of
// package tier and its jobs. The services and the metadata state machine are the real ones. Disks
// and buckets are in memory, and tests inject their faults.
package tiertest

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/tier"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/compactor"
	"github.com/malachilog/malachi/services/tier/fold"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/keyindex"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

// The brokers of every World.
const (
	BrokerA storage.BrokerID = 0xa1
	BrokerB storage.BrokerID = 0xb2
	BrokerC storage.BrokerID = 0xc3
)

// ClusterID is the default of World.Cluster.
var ClusterID = storage.ClusterID{7}

// World is the metadata of a cluster, one real vnode machine, with brokers that hold segments in
// memory and a bucket that misbehaves.
type World struct {
	T       testing.TB
	Cluster storage.ClusterID
	Store   *memstore.Store
	Others  map[string]*memstore.Store     // by URL
	Mounted atomic.Pointer[memstore.Store] // over what was there
	Policy  tiering.Policy
	Buckets map[string]string // by topic, in place of the policy's
	// DefaultBucket is Config.Bucket, by default mem:/, and DevBucket is Config.DevBucket.
	DefaultBucket, DevBucket string
	// OriginalBucket is the URL for which Deps.IsBucketOfOriginal is true.
	OriginalBucket string
	// RecordKey, if not nil, returns the key of the record at an offset.
	RecordKey func(storage.Offset) []byte

	PolicyReads atomic.Int64 // nearly every visit of a topic makes one
	GroupReads  atomic.Int64 // of the cached consumer groups of a topic
	VnodeDown   atomic.Bool  // ReadAll fails
	CatchUp     func()       // applies what a linearizable read of root reveals

	sealing  sync.Mutex                   // held by SealBatches, which the services also call
	unsealed map[storage.RangeID][][]byte // see LeaveOpen; guarded by sealing

	mu                 sync.Mutex
	Machine            *metadata.Machine
	Coordinator        storage.BrokerID
	Brokers            map[storage.BrokerID]*Broker
	nonces             uint64
	LoseResponse       func(metadata.Command) bool      // the answer to such a command is lost
	BeforeTier         func(metadata.TierCommand) error // can delay or fail a command
	LosePolicyResponse func() bool                      // is the same for an update of a policy
	Made               map[storage.SegmentID]segmenttest.Sealed
	Unreachable        storage.RangeID // its primary does not report its end
	Clock              string          // what all brokers say of their clocks
	Ahead              time.Duration   // offset of the clock for seal times
	CountsControls     bool            // SealBatches records the number of control batches
	asked              []storage.SegmentID
	Root               root.State
	changes            watch.Hub
	groupChanges       watch.Hub
	announced          unwatched
	Examine            func(context.Context, objectstore.Bucket) string
	Log                *slog.Logger
	Refused            string               // name of a policy that does not fit
	ScrubInterval      time.Duration        // Config.ScrubInterval
	Grace              time.Duration        // Config.Grace
	SweepInterval      time.Duration        // Config.SweepInterval
	Fold               fold.Config          // Config.Fold
	Compact            compactor.Config     // Config.Compact
	Hang               func(url, op string) // called by what does not end while a mount's server is away
}

// ReplaceableAppender lets a test replace the appender of a running service.
type ReplaceableAppender struct{ compactor.Appender }

// Broker is one with its disk.
type Broker struct {
	*World
	ID          storage.BrokerID
	Disk        map[storage.SegmentID][]byte
	BytesToFree uint64
	Free        uint64 // 0: unknown
	// first are the times of the first records in open segments.
	First map[storage.SegmentID]storage.Time
	// own is a different store under the same URL, such as an unshared directory.
	Own       *memstore.Store
	Copying   []storage.SegmentID // see Busy
	Scrubs    atomic.Int32        // of its journal
	InfoCalls atomic.Int32
	Unmounted bool           // its directory is not a bucket yet
	Stale     *metadata.View // see cached
	// Narrow, if not nil, is the key index of Fetcher.
	Narrow func(context.Context, storage.RangeID, *keyindex.Query) bool

	// Compaction appends the markers and checkpoints of Service.
	Compaction *ReplaceableAppender

	Service *tier.Service
	stop    context.CancelFunc
	done    chan struct{}
	damaged []storage.SegmentID
	// SalvageErr is the result of searching its salvage directory.
	SalvageErr error
}

// NewWorld returns a cluster without topics, whose brokers are not running yet.
func NewWorld(t testing.TB) *World {
	w := &World{
		T: t, Cluster: ClusterID, Store: memstore.New(memstore.Config{}), Machine: metadata.New(storage.CurrentLevel),
		Coordinator: BrokerA, Brokers: map[storage.BrokerID]*Broker{}, Made: map[storage.SegmentID]segmenttest.Sealed{},
		Root: root.State{
			Cluster: ClusterID, Level: storage.CurrentLevel, PolicyVersion: 1,
			Policies: []root.NamedPolicy{{Name: root.DefaultPolicy}},
		},
		Policy: tiering.Policy{Resolved: true, Tiering: true},
		Hang:   func(_, _ string) {}, Grace: time.Hour,
	}
	w.MustApply(&metadata.InitVnode{
		Cluster: ClusterID, Vnode: 0, RingVersion: 1, Arcs: []metadata.Arc{{First: 0, Last: ^uint64(0)}},
	})
	for _, id := range []storage.BrokerID{BrokerA, BrokerB, BrokerC} {
		w.Root.Brokers = append(w.Root.Brokers, root.Broker{ID: id, State: root.BrokerActive, Boot: 1})
		w.Brokers[id] = &Broker{World: w, ID: id, Disk: map[storage.SegmentID][]byte{}}
	}
	return w
}

// Start runs a broker's service until kill, at the latest the test's end.
func (b *Broker) Start() {
	appender := &ReplaceableAppender{b}
	service := tier.New(tier.Config{
		Self:          b.ID,
		Cluster:       b.Cluster,
		Bucket:        cmp.Or(b.DefaultBucket, "mem:/"),
		Grace:         b.Grace,
		SweepInterval: cmp.Or(b.SweepInterval, 10*time.Minute),
		ScrubInterval: b.ScrubInterval,
		Fold:          b.Fold,
		Compact:       b.Compact,
		DevBucket:     b.DevBucket,
	}, tier.Deps{
		ControlPlane: b, Disk: b, Policy: b.policyOf, Clock: b.clockProblem,
		SeeObject: b.ask, Gone: b.gone, AwaitAdoptionAt: b.awaitAdoptionAt,
		IsBucketOfOriginal: func(url string, _ storage.ClusterID) bool { return url == b.OriginalBucket },
		Close:              func(id storage.SegmentID) { b.Do(func() { b.asked = append(b.asked, id) }) },
		Seek: func(ctx context.Context, t *metadata.Topic, r *metadata.Range, at storage.Time) (storage.Offset, error) {
			return b.Fetcher().SeekRange(ctx, t, r, at)
		},
		Committed: func(_ context.Context, seg *metadata.Segment) (storage.End, error) {
			if seg.ID.Range == b.Unreachable {
				return 0, storage.ErrUnavailable
			}
			return storage.EndAfter(seg.Base, 7), nil
		},
		Open: func(_ context.Context, url string, create bool) (buckets.Opened, error) {
			b.Hang(url, "open")
			store := b.Store
			if other := b.Others[url]; other != nil {
				store = other
			}
			if own := b.Own; own != nil {
				store = own
			}
			if b.Unmounted && !create {
				return nil, objectstore.ErrNoBucket
			}
			mounted := b.Mounted.Load()
			if mounted != nil {
				store = mounted
			}
			return opened{retry.Wrap(store, retry.Config{IdleTimeout: 5 * time.Second}), func() bool {
				return b.Mounted.Load() != mounted
			}, func(op string) { b.Hang(url, op) }}, nil
		},
		Examine: b.Examine, Logger: cmp.Or(b.Log, slog.New(slog.DiscardHandler)),
		Compaction: compactor.Broker{
			PurgeWindows: func(*metadata.Topic) {},
			Appender:     appender, Store: b, Peer: b.findPeer, FinishReplicas: func(context.Context) {},
			Yield: func(context.Context, time.Time) {}, ScrubRaftLogs: func(context.Context) error { return nil },
			CheckSalvage: func(*metadata.Topic) (err error) {
				b.Do(func() { err = b.SalvageErr })
				return err
			},
		},
	})
	ctx, stop := context.WithCancel(context.Background())
	b.stop, b.done = stop, make(chan struct{})
	b.Do(func() { b.Service, b.Compaction = service, appender })
	go func() { service.Run(ctx); close(b.done) }()
}

func (w *World) policyOf(t *metadata.Topic) tiering.Policy {
	w.PolicyReads.Add(1)
	p := w.CurrentPolicy()
	p.Bucket = cmp.Or(w.Buckets[t.Name], p.Bucket)
	return p
}

// Kill ends the service at whatever it does; what it had sent may still arrive.
func (b *Broker) Kill() {
	if b.Service == nil {
		return
	}
	b.stop()
	<-b.done
	b.Do(func() { b.Service = nil })
}

// StartAll starts all brokers.
func (w *World) StartAll() {
	for _, b := range w.Brokers {
		b.Start()
	}
}

// KillAll stops all brokers abruptly.
func (w *World) KillAll() {
	for _, b := range w.Brokers {
		b.Kill()
	}
}

// CurrentPolicy returns Policy, which a test may change while the services run.
func (w *World) CurrentPolicy() (p tiering.Policy) {
	w.Do(func() { p = w.Policy })
	return p
}

func (w *World) clockProblem() (problem string) {
	w.Do(func() { problem = w.Clock })
	return problem
}

// Do runs f under the lock that guards the fields while brokers run.
func (w *World) Do(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f()
	now := unwatched{policy: w.Policy}
	for i, id := range []storage.BrokerID{BrokerA, BrokerB, BrokerC} {
		if b := w.Brokers[id]; b != nil {
			now.stale[i] = b.Stale
		}
	}
	if now != w.announced {
		w.announced = now
		w.changes.PublishAll()
	}
}

// unwatched is what tests change directly, and a real control plane would announce.
type unwatched struct {
	policy tiering.Policy
	stale  [3]*metadata.View
}

// Apply applies a command to the metadata, and returns a rejection as an error.
func (w *World) Apply(cmd metadata.Command) (metadata.Result, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	raw, err := metadata.Encode(cmd)
	if err != nil {
		return metadata.Result{}, err
	}
	r, err := w.Machine.Apply(raw)
	if err == nil && r.Outcome == metadata.OutcomeOK && !r.Already && !r.UID.IsZero() {
		w.changes.Publish([]storage.TopicUID{r.UID})
	}
	for _, id := range r.ChangedGroups() {
		w.groupChanges.Publish([]storage.TopicUID{id.Topic})
	}
	switch {
	case err != nil:
		return r, err
	case w.LoseResponse != nil && w.LoseResponse(cmd):
		return metadata.Result{}, storage.ErrOutcomeUnknown
	case r.Outcome == metadata.OutcomeOK:
		return r, nil
	case r.Outcome == metadata.OutcomeNotFound:
		return r, storage.ErrTopicNotFound
	}
	return r, fmt.Errorf("%s: %w", r.Detail, storage.ErrConflict)
}

// MustApply is Apply that fails the test on an error.
func (w *World) MustApply(cmd metadata.Command) metadata.Result {
	w.T.Helper()
	r, err := w.Apply(cmd)
	if err != nil {
		w.T.Fatalf("%T: %v", cmd, err)
	}
	return r
}

// NextNonce returns an unused nonce.
func (w *World) NextNonce() (n metadata.Nonce) {
	w.nonces++
	binary.BigEndian.PutUint64(n[:], w.nonces)
	return n
}

// CreateTopic creates a topic with a number of ranges.
func (w *World) CreateTopic(name string, ranges int) *metadata.Topic {
	w.T.Helper()
	var uid storage.TopicUID
	copy(uid[:], fmt.Sprintf("%s%d", name, w.nonces))
	w.MustApply(&metadata.CreateTopic{Nonce: w.NextNonce(), UID: uid, Name: name, InitialRanges: ranges, Time: 1})
	return w.Topic(uid)
}

// Topic returns a topic's current metadata, or nil.
func (w *World) Topic(uid storage.TopicUID) *metadata.Topic {
	t, _ := w.CachedTopicByUID(uid)
	return t
}

// Seal records a sealed segment of n batches, whose copies lie on these brokers.
func (w *World) Seal(t *metadata.Topic, k, n int, set ...storage.BrokerID) *metadata.Segment {
	w.T.Helper()
	return w.sealWith(t, w.Topic(t.UID).Owners()[k], set, 0, func(seg *metadata.Segment) segmenttest.Sealed {
		return segmenttest.BuildKeyed(w.T, seg.ID, seg.Base, n, w.RecordKey)
	})
}

func (w *World) sealWith(
	t *metadata.Topic, r *metadata.Range, set []storage.BrokerID, controls uint8,
	build func(*metadata.Segment) segmenttest.Sealed,
) *metadata.Segment {
	w.T.Helper()
	at := storage.Time(time.Now().Add(w.Ahead).UnixNano())
	seg := r.Open
	if seg == nil {
		seg = w.openSegment(t, r, set, at)
	}
	made := build(seg)
	w.Do(func() {
		w.Made[seg.ID] = made
		for _, b := range set {
			w.Brokers[b].Disk[seg.ID] = bytes.Clone(made.File)
		}
	})
	return w.MustApply(&metadata.SealSegment{
		TopicName: t.Name, Topic: t.UID, Segment: seg.ID, Nonce: w.NextNonce(), End: made.End,
		DataBytes: uint64(made.Bytes), Digest: made.Digest, Holders: set, Time: at, Reason: metadata.SealSize,
		Controls: controls,
	}).Segment
}

func (w *World) openSegment(
	t *metadata.Topic, r *metadata.Range, set []storage.BrokerID, at storage.Time,
) *metadata.Segment {
	return w.MustApply(&metadata.OpenSegment{
		TopicName:         t.Name,
		Topic:             t.UID,
		Range:             r.ID,
		Seq:               r.NextSegment,
		Base:              r.SealedEnd.Next(),
		Nonce:             w.NextNonce(),
		Replicas:          set,
		Quorum:            len(set)/2 + 1,
		ReplicationFactor: len(set),
		PrimaryBoot:       1,
		Header:            []byte("header"),
		Time:              at,
	}).Segment
}

// View returns the current metadata.
func (w *World) View() *metadata.View {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.Machine.View()
}

// ask is how a broker asks another one for an object.
func (w *World) ask(
	ctx context.Context, id storage.BrokerID, seg storage.SegmentID, attempt uint32, replace bool,
) (bool, error) {
	var other *tier.Service
	w.Do(func() { other = w.Brokers[id].Service })
	if other == nil {
		return false, storage.ErrUnavailable
	}
	return other.Audit.SeeObject(ctx, seg, attempt, replace)
}

func (w *World) awaitAdoptionAt(
	ctx context.Context, id storage.BrokerID, req *intrav1.AwaitAdoptionRequest,
) (*intrav1.AwaitAdoptionResponse, error) {
	var other *tier.Service
	w.Do(func() { other = w.Brokers[id].Service })
	if other == nil {
		return nil, storage.ErrUnavailable
	}
	return other.Restore.AwaitAdoption(ctx, req)
}

func (w *World) gone(id storage.BrokerID) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.Brokers[id].Service == nil
}

// Pass lets time pass on the test's own clock.
func Pass(d time.Duration) {
	<-time.After(d)
	synctest.Wait() // for what else began at that moment
}

// Await lets time pass until a condition holds, for three hours of the test's clock at most.
func (w *World) Await(what string, cond func() bool) {
	w.T.Helper()
	for range 3 * 3600 {
		if cond() {
			return
		}
		Pass(time.Second)
	}
	w.T.Fatalf("after three hours: not %s", what)
}

// Evicted reports whether no closed segment of a topic's first range has a local copy.
func (w *World) Evicted(t *metadata.Topic) bool {
	return !slices.ContainsFunc(w.Topic(t.UID).Ranges()[0].Sealed, func(s *metadata.Segment) bool {
		return len(s.Replicas) > 0
	})
}

// Tiered reports whether every sealed segment that lives has an object.
func (w *World) Tiered() bool {
	for _, t := range w.CachedTopics(0) {
		for _, r := range t.Ranges() {
			for _, seg := range r.Sealed {
				if seg.HasData() && seg.Object == nil && seg.DeleteTime() == 0 {
					return false
				}
			}
		}
	}
	return true
}

// WithSource returns a new cluster that can restore from w's bucket as mem:/old.
func (w *World) WithSource() *World {
	n := NewWorld(w.T)
	n.Cluster, n.Others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": w.Store}
	return n
}

// FlushedTopic starts the brokers with a topic of one uploaded segment.
func (w *World) FlushedTopic(t *testing.T) (*metadata.Topic, *metadata.Segment) {
	topic := w.CreateTopic("orders", 1)
	seg := w.Seal(topic, 0, 2, BrokerA)
	w.StartAll()
	if err := w.Brokers[BrokerA].Service.Flush(t.Context(), "orders", nil); err != nil {
		t.Fatal(err)
	}
	return topic, w.Topic(topic.UID).Segment(seg.ID)
}

// Bubble runs a test of services under a clock of its own, beside others.
func Bubble(t *testing.T, f func(t *testing.T, w *World)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := NewWorld(t)
		defer w.KillAll()
		f(t, w)
	})
}
