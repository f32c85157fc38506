package tier

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/fold"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/group"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	brokerA storage.BrokerID = 0xa1
	brokerB storage.BrokerID = 0xb2
	brokerC storage.BrokerID = 0xc3
)

var cluster = storage.ClusterID{7}

// world is the metadata of a cluster, one real vnode machine, with brokers that hold segments in
// memory and a bucket that misbehaves.
type world struct {
	t       testing.TB
	cluster storage.ClusterID
	store   *memstore.Store
	others  map[string]*memstore.Store     // by URL
	mounted atomic.Pointer[memstore.Store] // over what was there
	policy  tiering.Policy
	buckets map[string]string // by topic, in place of the policy's

	vnodeDown atomic.Bool // ReadAll fails
	catchUp   func()      // applies what a linearizable read of root reveals

	mu      sync.Mutex
	machine *metadata.Machine
	leader  storage.BrokerID
	brokers map[storage.BrokerID]*broker
	nonces  uint64
	lose    func(metadata.Command) bool // the answer to such a command is lost
	made    map[storage.SegmentID]segmenttest.Sealed
	clock   string        // what all brokers say of their clocks
	ahead   time.Duration // offset of the clock for seal times
	asked   []storage.SegmentID
	root    root.State
	plane   controlplane.ControlPlane // gives watchers that nothing wakes
	examine func(context.Context, objectstore.Bucket) string
	log     *slog.Logger
	refused string               // name of a policy that does not fit
	scrubs  time.Duration        // Config.ScrubEvery
	grace   time.Duration        // Config.Grace
	sweeps  time.Duration        // Config.SweepEvery
	folds   fold.Config          // Config.Fold
	hang    func(url, op string) // called by what does not end while a mount's server is away
}

// broker is one with its disk.
type broker struct {
	*world
	id   storage.BrokerID
	disk map[storage.SegmentID][]byte
	room uint64
	// first are the times of the first records in open segments.
	first map[storage.SegmentID]storage.Time
	// own is a different store under the same URL, such as an unshared directory.
	own       *memstore.Store
	unmounted bool           // its directory is not a bucket yet
	stale     *metadata.View // see cached

	service *Service
	stop    context.CancelFunc
	done    chan struct{}
	damaged []storage.SegmentID
}

func newWorld(t testing.TB) *world {
	w := &world{
		t: t, cluster: cluster, store: memstore.New(memstore.Config{}), machine: metadata.New(storage.CurrentLevel),
		leader: brokerA, brokers: map[storage.BrokerID]*broker{}, made: map[storage.SegmentID]segmenttest.Sealed{},
		root: root.State{
			Cluster: cluster, Level: 1, PolicyVersion: 1, Policies: []root.NamedPolicy{{Name: root.DefaultPolicy}},
		},
		policy: tiering.Policy{Resolved: true, Tiering: true},
		hang:   func(_, _ string) {}, grace: time.Hour,
	}
	w.must(&metadata.InitVnode{
		Cluster: cluster, Vnode: 0, RingVersion: 1, Arcs: []metadata.Arc{{First: 0, Last: ^uint64(0)}},
	})
	for _, id := range []storage.BrokerID{brokerA, brokerB, brokerC} {
		w.root.Brokers = append(w.root.Brokers, root.Broker{ID: id, State: root.BrokerActive, Boot: 1})
		w.brokers[id] = &broker{world: w, id: id, disk: map[storage.SegmentID][]byte{}}
	}
	return w
}

type opened struct {
	*retry.Bucket
	moved func() bool
	hang  func(op string)
}

func (o opened) Moved() bool { o.hang("moved"); return o.moved() }

func (o opened) Put(
	ctx context.Context, key string, c objectstore.Content, opts objectstore.PutOptions,
) (objectstore.Info, error) {
	o.hang("put")
	return o.Bucket.Put(ctx, key, c, opts)
}

func (o opened) List(ctx context.Context, prefix, after string, limit int) (objectstore.Page, error) {
	o.hang("list")
	return o.Bucket.List(ctx, prefix, after, limit)
}

// start runs a broker's service until kill, at the latest the test's end.
func (b *broker) start() {
	service := New(Config{
		Self: b.id, Cluster: b.cluster, Bucket: "mem:/", Grace: b.grace, SweepEvery: cmp.Or(b.sweeps, 10*time.Minute),
		ScrubEvery: b.scrubs, Fold: b.folds,
	}, Deps{
		ControlPlane: b, Disk: b, Policy: b.policyOf, Clock: func() string { return b.now().clock },
		SeeObject: b.ask, Gone: b.gone,
		Close: func(id storage.SegmentID) { b.do(func() { b.asked = append(b.asked, id) }) },
		Committed: func(_ context.Context, seg *metadata.Segment) (storage.End, error) {
			return storage.EndAfter(seg.Base, 7), nil
		},
		Open: func(_ context.Context, url string, create bool) (buckets.Opened, error) {
			b.hang(url, "open")
			store := b.store
			if other := b.others[url]; other != nil {
				store = other
			}
			if own := b.own; own != nil {
				store = own
			}
			if b.unmounted && !create {
				return nil, objectstore.ErrNoBucket
			}
			mounted := b.mounted.Load()
			if mounted != nil {
				store = mounted
			}
			return opened{retry.Wrap(store, retry.Config{IdleTimeout: 5 * time.Second}), func() bool {
				return b.mounted.Load() != mounted
			}, func(op string) { b.hang(url, op) }}, nil
		},
		Examine: b.examine, Logger: cmp.Or(b.log, slog.New(slog.DiscardHandler)),
	})
	ctx, stop := context.WithCancel(context.Background())
	b.stop, b.done = stop, make(chan struct{})
	b.do(func() { b.service = service })
	go func() { service.Run(ctx); close(b.done) }()
}

func (w *world) policyOf(t *metadata.Topic) tiering.Policy {
	p := w.now().policy
	p.Bucket = cmp.Or(w.buckets[t.Name], p.Bucket)
	return p
}

// kill ends the service at whatever it does; what it had sent may still arrive.
func (b *broker) kill() {
	if b.service == nil {
		return
	}
	b.stop()
	<-b.done
	b.do(func() { b.service = nil })
}

func (w *world) startAll() {
	for _, b := range w.brokers {
		b.start()
	}
}

func (w *world) killAll() {
	for _, b := range w.brokers {
		b.kill()
	}
}

// now is a copy of what a test may change while the services run.
func (w *world) now() (out struct {
	policy tiering.Policy
	clock  string
}) {
	w.do(func() { out.policy, out.clock = w.policy, w.clock })
	return out
}

func (w *world) do(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f()
}

func (w *world) command(cmd metadata.Command) (metadata.Result, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	raw, err := metadata.Encode(cmd)
	if err != nil {
		return metadata.Result{}, err
	}
	r, err := w.machine.Apply(raw)
	switch {
	case err != nil:
		return r, err
	case w.lose != nil && w.lose(cmd):
		return metadata.Result{}, storage.ErrOutcomeUnknown
	case r.Outcome == metadata.OutcomeOK:
		return r, nil
	case r.Outcome == metadata.OutcomeNotFound:
		return r, storage.ErrTopicNotFound
	}
	return r, fmt.Errorf("%s: %w", r.Detail, storage.ErrConflict)
}

func (w *world) must(cmd metadata.Command) metadata.Result {
	w.t.Helper()
	r, err := w.command(cmd)
	if err != nil {
		w.t.Fatalf("%T: %v", cmd, err)
	}
	return r
}

func (w *world) nonce() (n metadata.Nonce) {
	w.nonces++
	binary.BigEndian.PutUint64(n[:], w.nonces)
	return n
}

func (w *world) topic(name string, ranges int) *metadata.Topic {
	w.t.Helper()
	var uid storage.TopicUID
	copy(uid[:], fmt.Sprintf("%s%d", name, w.nonces))
	w.must(&metadata.CreateTopic{Nonce: w.nonce(), UID: uid, Name: name, InitialRanges: ranges, Time: 1})
	return w.record(uid)
}

func (w *world) record(uid storage.TopicUID) *metadata.Topic {
	t, _ := w.CachedTopicByUID(uid)
	return t
}

// seal records a sealed segment of n batches, whose copies lie on these brokers.
func (w *world) seal(t *metadata.Topic, k, n int, set ...storage.BrokerID) *metadata.Segment {
	w.t.Helper()
	r := w.record(t.UID).Owners()[k]
	at := storage.Time(time.Now().Add(w.ahead).UnixNano())
	seg := w.must(&metadata.OpenSegment{
		TopicName: t.Name, Topic: t.UID, Range: r.ID, Seq: r.NextSegment, Base: r.SealedEnd.Next(), Nonce: w.nonce(),
		Replicas: set, Quorum: len(set)/2 + 1, ReplicationFactor: len(set), PrimaryBoot: 1, Header: []byte("header"),
		Time: at,
	}).Segment
	made := segmenttest.Build(w.t, seg.ID, seg.Base, n)
	w.do(func() {
		w.made[seg.ID] = made
		for _, b := range set {
			w.brokers[b].disk[seg.ID] = bytes.Clone(made.File)
		}
	})
	return w.must(&metadata.SealSegment{
		TopicName: t.Name, Topic: t.UID, Segment: seg.ID, Nonce: w.nonce(), End: made.End,
		DataBytes: uint64(made.Bytes), Digest: made.Digest, Votes: set, Time: at, Reason: metadata.SealSize,
	}).Segment
}

// What follows implements ControlPlane and Disk for a broker.

func (w *world) Vnodes() []uint32 { return []uint32{0} }

func (b *broker) Leader(uint32) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.leader == b.id
}

func (w *world) CoordinatorOf(storage.TopicUID) (storage.BrokerID, bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.leader, true
}

func (w *world) view() *metadata.View {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.machine.View()
}

func (w *world) CachedTopics(uint32) (out []*metadata.Topic) {
	w.view().Topics(func(t *metadata.Topic) bool { out = append(out, t); return true })
	return out
}

func (w *world) CachedActiveTopic(uid storage.TopicUID) (*metadata.Topic, error) {
	return w.view().ActiveTopic(uid)
}

func (w *world) CachedTopicByUID(uid storage.TopicUID) (*metadata.Topic, bool) {
	t := w.view().TopicByUID(uid)
	return t, t != nil
}

func (w *world) ReadAll(context.Context) (*metadata.Catalog, error) {
	if w.vnodeDown.Load() {
		return nil, storage.ErrUnavailable
	}
	return metadata.NewCatalog(w.view())
}

func (w *world) ReadTopic(_ context.Context, name string) (*metadata.Topic, error) {
	t, outcome := w.view().Topic(name)
	if outcome != metadata.OutcomeOK {
		return nil, storage.ErrTopicNotFound
	}
	return t, nil
}

func (w *world) Watch() *watch.Watcher { return w.plane.Watch() }

func (w *world) Tier(_ context.Context, cmd metadata.TierCommand) (*metadata.Segment, error) {
	r, err := w.command(cmd)
	return r.Segment, err
}

func (w *world) UpdateReplicas(_ context.Context, cmd metadata.UpdateReplicas) (*metadata.Segment, error) {
	r, err := w.command(&cmd)
	return r.Segment, err
}

func (w *world) CachedState() *root.State {
	w.mu.Lock()
	defer w.mu.Unlock()
	st := w.root
	return &st
}

func (w *world) ReadGroups(
	_ context.Context, topic, _, _ string, _ int,
) (out []controlplane.NamedGroup, more bool, err error) {
	v := w.view()
	t, outcome := v.Topic(topic)
	if outcome != metadata.OutcomeOK {
		return nil, false, storage.ErrTopicNotFound
	}
	v.GroupsOf(t.UID, "", "", func(name string, g *group.Group) bool {
		out = append(out, controlplane.NamedGroup{Name: name, Topic: t, Group: g})
		return true
	})
	return out, false, nil
}

func (w *world) CachedGroups(_ uint32, yield func(controlplane.NamedGroup) bool) {
	v := w.view()
	v.Groups(func(id metadata.GroupID, g *group.Group) bool {
		return yield(controlplane.NamedGroup{Name: id.Name, Topic: v.TopicByUID(id.Topic), Group: g})
	})
}

func (w *world) ReadState(context.Context) (*root.State, error) {
	w.do(func() {
		if w.catchUp != nil {
			w.catchUp()
		}
	})
	return w.CachedState(), nil
}

func (w *world) ClaimBucket(_ context.Context, url string, last, next tiering.Claim) error {
	return w.try(&root.ClaimBucket{URL: url, Last: last, Next: next})
}

func (w *world) SameBucket(_ context.Context, url, as string) error {
	return w.try(&root.ClaimBucket{URL: url, SameAs: as})
}

func (w *world) MoveBucket(_ context.Context, c root.MoveBucket) error { return w.try(&c) }

func (w *world) try(cmd root.Command) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	next, res := w.root.DryRun(cmd)
	if res.Outcome != root.OutcomeOK {
		return fmt.Errorf("%s: %w", res.Detail, storage.ErrConflict)
	}
	w.root = *next
	return nil
}

func (w *world) UpdatePolicy(_ context.Context, u controlplane.PolicyUpdate) (root.Policy, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if u.Name == w.refused {
		return root.Policy{}, storage.ErrConflict
	}
	there := slices.DeleteFunc(slices.Clone(w.root.Policies), func(p root.NamedPolicy) bool { return p.Name == u.Name })
	if u.Create != (len(there) == len(w.root.Policies)) {
		return root.Policy{}, storage.ErrInvalid
	}
	w.root.Policies = append(there, root.NamedPolicy{Name: u.Name, Settings: u.Settings})
	w.root.PolicyVersion++
	return root.Policy{}, nil
}

func (w *world) NewNonce() (metadata.Nonce, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.nonce(), nil
}

func (w *world) ImportTopic(
	_ context.Context, t *metadata.Topic, ranges []*metadata.Range, groups []metadata.GroupChange,
	refused func(string, error),
) (*metadata.Topic, error) {
	var bare []*metadata.Range
	for _, r := range ranges {
		b := *r
		b.Closed = nil
		bare = append(bare, &b)
	}
	_, err := w.command(&metadata.ImportTopic{Topic: t, Ranges: bare})
	for _, r := range ranges {
		for have := 0; err == nil && have < len(r.Closed); have += 1000 {
			part := r.Closed[have:min(have+1000, len(r.Closed))]
			_, err = w.command(&metadata.ImportSegments{
				TopicName: t.Name, Topic: t.UID, Range: r.ID, Have: have, Segments: part,
			})
		}
	}
	if err == nil && len(groups) > 0 {
		var r metadata.Result
		r, err = w.command(&metadata.ChangeGroups{Changes: groups})
		for i, g := range r.Groups {
			if g.Outcome != metadata.OutcomeOK {
				refused(groups[i].Group, errors.New(g.Detail))
			}
		}
	}
	if err == nil {
		_, err = w.command(&metadata.FinishImport{TopicName: t.Name, Topic: t.UID, Nonce: t.Nonce})
	}
	return w.record(t.UID), err
}

func (w *world) ObsoleteReason(n metadata.Name) (string, storage.Time) {
	return w.view().ObsoleteReason(n)
}

func (b *broker) OpenSealed(id storage.SegmentID) (io.ReaderAt, int64, func(), error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	file, ok := b.disk[id]
	if !ok {
		return nil, 0, nil, storage.ErrUnknownSegment
	}
	return bytes.NewReader(file), int64(len(file)), func() {}, nil
}

func (b *broker) Info(id storage.SegmentID) (rangelog.Info, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	first, ok := b.first[id]
	if !ok {
		return rangelog.Info{}, storage.ErrUnknownSegment
	}
	return rangelog.Info{ID: id, First: first}, nil
}

func (b *broker) List() ([]storage.SegmentID, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Collect(maps.Keys(b.disk)), nil
}

func (b *broker) Damaged(id storage.SegmentID) { b.do(func() { b.damaged = append(b.damaged, id) }) }

func (b *broker) Room() uint64 { return b.room }

func (b *broker) Appended() uint64 { return 0 }

func (b *broker) Drop(_ context.Context, id storage.SegmentID) error {
	b.do(func() { delete(b.disk, id) })
	return nil
}

func (b *broker) Check(seg *metadata.Segment) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !bytes.Equal(b.disk[seg.ID], b.made[seg.ID].File) {
		return storage.ErrCorrupt
	}
	return nil
}

// ask is how a broker asks another one for an object.
func (w *world) ask(
	ctx context.Context, id storage.BrokerID, seg storage.SegmentID, attempt uint32, replace bool,
) (bool, error) {
	var other *Service
	if w.do(func() { other = w.brokers[id].service }); other == nil {
		return false, storage.ErrUnavailable
	}
	return other.Audit.SeeObject(ctx, seg, attempt, replace)
}

func (w *world) gone(id storage.BrokerID) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.brokers[id].service == nil
}

// audit compares the bucket with the record: every recorded object is there, whole, and once all
// have had their grace nothing else of segments is.
func (w *world) audit(alone bool) {
	w.t.Helper()
	w.store.Reveal()
	recorded := map[string]bool{}
	for _, t := range w.CachedTopics(0) {
		for _, r := range t.Ranges() {
			for _, seg := range r.Closed {
				if seg.Object == nil {
					continue
				}
				key := tiering.Name{Segment: seg.ID, Base: seg.Base, Attempt: seg.Object.Attempt}.Key(cluster)
				recorded[key] = true
				if got := w.object(key); !bytes.Equal(got, w.made[seg.ID].File) {
					w.t.Errorf("object %s has %d bytes that are not those of its segment (%d)",
						key, len(got), len(w.made[seg.ID].File))
				}
			}
		}
	}
	page, err := w.store.List(w.t.Context(), tiering.SegmentPrefix(cluster), "", 0)
	if err != nil || page.More {
		w.t.Fatal(err, page.More)
	}
	for _, o := range page.Objects {
		if alone && !recorded[o.Key] {
			w.t.Errorf("object %s is of nothing", o.Key)
		}
	}
}

func (w *world) object(key string) []byte {
	body, _, err := w.store.Get(w.t.Context(), key, whole)
	if err != nil {
		return nil
	}
	out, err := io.ReadAll(body)
	if err := errors.Join(err, body.Close()); err != nil {
		w.t.Fatal(err)
	}
	return out
}

// pass lets time pass on the test's own clock.
func pass(d time.Duration) {
	<-time.After(d)
	synctest.Wait() // for what else began at that moment
}

// await lets time pass until a condition holds, for three hours of the test's clock at most.
func (w *world) await(what string, cond func() bool) {
	w.t.Helper()
	for range 3 * 3600 {
		if cond() {
			return
		}
		pass(time.Second)
	}
	w.t.Fatalf("after three hours: not %s", what)
}

// evicted reports whether no closed segment of a topic's first range has a local copy.
func (w *world) evicted(t *metadata.Topic) bool {
	return !slices.ContainsFunc(w.record(t.UID).Ranges()[0].Closed, func(s *metadata.Segment) bool {
		return len(s.Replicas) > 0
	})
}

// tiered reports whether every sealed segment that lives has an object.
func (w *world) tiered() bool {
	for _, t := range w.CachedTopics(0) {
		for _, r := range t.Ranges() {
			for _, seg := range r.Closed {
				if seg.HasData() && seg.Object == nil && seg.DeleteTime() == 0 {
					return false
				}
			}
		}
	}
	return true
}
