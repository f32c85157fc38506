package coordinator

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/placement"
	"github.com/malachilog/malachi/services/replica"
	"github.com/malachilog/malachi/services/replica/heal"
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

// The brokers of the tests. The coordinator is that of brokerA, unless a test says otherwise.
const (
	brokerA storage.BrokerID = 0xa1
	brokerB storage.BrokerID = 0xb2
	brokerC storage.BrokerID = 0xc3
	brokerD storage.BrokerID = 0xd4
)

// world is a cluster's metadata, one real vnode machine, and brokers that do as a test says. It implements ControlPlane, Copies, Local and Store.
type world struct {
	t    testing.TB
	self storage.BrokerID

	mu          sync.Mutex
	machine     *metadata.Machine
	state       *root.State
	brokers     map[storage.BrokerID]*fakeBroker
	absent      map[storage.BrokerID]time.Duration
	nonces      uint64
	calls       int
	onCall      func(n int)
	changed     chan struct{} // closed when the metadata changes
	said        []string      // commands, in order
	healErr     error
	old         *metadata.View // what Topics shows, if set: this broker has applied no more
	refuse      error          // what a replacement of ranges fails with
	onReplace   func()         // called before a replacement with closed segments is recorded
	noRead      error          // what a read of the record as it is now fails with
	together    rangelog.Recorded
	lost        []metadata.LostPlace
	silent      []storage.BrokerID
	togetherErr error
	unseen      error // why this broker does not see objects
	healed      []storage.SegmentID
	doubted     []storage.SegmentID
	live        []storage.SegmentID // of Store
	listed      []storage.SegmentID
	plane       controlplane.ControlPlane // gives watchers that nothing wakes
}

// fakeBroker answers for the replicas of one broker. Its fields are set under the world's lock, by do.
type fakeBroker struct {
	w       *world
	id      storage.BrokerID
	hangs   bool // its fence does not return
	away    bool // does not answer, and nobody has noticed
	serves  bool
	failed  bool // its storage has failed, and it has told so
	full    bool // the same of its disk
	vote    rangelog.Vote
	noVote  error
	extends error
	opens   error
	prefix  wire.Prefix
	whole   bool // its copies are what is recorded, whatever prefix says

	asked, drained, fenced, opened int
	extendedFrom                   storage.BrokerID
	dropped, sealed, voted         []storage.SegmentID // voted: fenced
	slow                           time.Duration       // that the disk takes for opening a replica, one after the other
	busy                           time.Time           // until when it has to do
	ready                          map[string]time.Time
}

func newWorld(t testing.TB, ids ...storage.BrokerID) *world {
	w := &world{
		t: t, self: brokerA, machine: metadata.New(storage.CurrentLevel), brokers: map[storage.BrokerID]*fakeBroker{},
		absent: map[storage.BrokerID]time.Duration{}, changed: make(chan struct{}),
		state: &root.State{Cluster: storage.ClusterID{7}, Level: storage.CurrentLevel, Policy: root.Policy{
			Version: 1, ReplicationFactor: 3, Acks: root.AcksQuorum, MinDomains: 1, Placement: root.PlacementSoft,
			SegmentMaxBytes: root.DefaultSegmentMaxBytes, SegmentMaxAge: root.DefaultSegmentMaxAge,
		}},
	}
	for _, id := range ids {
		w.brokers[id] = &fakeBroker{w: w, id: id, vote: rangelog.Vote{End: 10, Pos: 1000, Digest: 77}}
		w.state.Brokers = append(w.state.Brokers, root.Broker{ID: id, Boot: 1, ReadyBoot: 1})
	}
	w.must(&metadata.InitVnode{Cluster: storage.ClusterID{7}, Vnode: 0, RingVersion: 1, Arcs: []metadata.Arc{{First: 0, Last: ^uint64(0)}}})
	return w
}

// do changes what the brokers do.
func (w *world) do(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f()
}

// command applies a command to the real machine.
func (w *world) command(cmd metadata.Command) (metadata.Result, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	b, err := metadata.Encode(cmd)
	if err != nil {
		return metadata.Result{}, err
	}
	r, err := w.machine.Apply(b)
	if err != nil {
		return r, err
	}
	close(w.changed)
	w.changed = make(chan struct{})
	switch r.Outcome {
	case metadata.OutcomeOK:
		return r, nil
	case metadata.OutcomeNotFound:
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

// topic makes a topic with one range.
func (w *world) topic(name string) *metadata.Topic {
	w.t.Helper()
	var uid storage.TopicUID
	copy(uid[:], name)
	nonce, _ := w.NewNonce()
	w.must(&metadata.CreateTopic{Nonce: nonce, UID: uid, Name: name, InitialRanges: 1, Time: 1})
	return w.now(uid)
}

// now is a topic as it is recorded now.
func (w *world) now(uid storage.TopicUID) *metadata.Topic {
	w.t.Helper()
	t, ok := w.CachedTopicByUID(uid)
	if !ok {
		w.t.Fatal("the topic is gone")
	}
	return t
}

// open records an open segment of the topic's one range on a set.
func (w *world) open(t *metadata.Topic, q int, set ...storage.BrokerID) *metadata.Segment {
	w.t.Helper()
	r := w.now(t.UID).Owners()[0]
	nonce, _ := w.NewNonce()
	return w.must(&metadata.OpenSegment{
		TopicName: t.Name, Topic: t.UID, Range: r.ID, Seq: r.NextSegment, Base: r.SealedEnd.Next(), Nonce: nonce, Replicas: set, Quorum: q,
		ReplicationFactor: w.CachedPolicy().ReplicationFactor, PrimaryBoot: 1, Header: []byte("header"), Time: 2,
	}).Segment
}

// whole says whether the copies of some brokers are what is recorded; of all, if none is named.
func (w *world) whole(are bool, of ...storage.BrokerID) {
	w.do(func() {
		for id, b := range w.brokers {
			if len(of) == 0 || slices.Contains(of, id) {
				b.whole = are
			}
		}
	})
}

// replicationFactor changes the policy.
func (w *world) replicationFactor(n int) {
	w.do(func() {
		next := *w.state
		next.Policy.ReplicationFactor = n
		w.state = &next
	})
}

// sealed records a sealed segment of ten records on a set.
func (w *world) sealedOn(t *metadata.Topic, set ...storage.BrokerID) *metadata.Segment {
	w.t.Helper()
	seg := w.open(t, 2, set...)
	nonce, _ := w.NewNonce()
	return w.must(&metadata.SealSegment{
		TopicName: t.Name, Topic: t.UID, Segment: seg.ID, Nonce: nonce, End: storage.EndAfter(seg.Base, 10), DataBytes: 1000, Digest: 77,
		Votes: set, Time: 3, Reason: metadata.SealSize,
	}).Segment
}

// evict records an object of a segment, and that no local copy is wanted any more.
func (w *world) evict(t *metadata.Topic, seg *metadata.Segment) {
	w.t.Helper()
	w.must(&metadata.RaiseAttempt{TopicName: t.Name, Topic: t.UID, Segment: seg.ID})
	w.must(&metadata.MarkTiered{TopicName: t.Name, Topic: t.UID, Segment: seg.ID, Attempt: 1, DataBytes: 1000, Digest: 77, ObjectBytes: 1099, Bucket: "dir:/b", Time: 9})
	w.must(&metadata.DropLocal{TopicName: t.Name, Topic: t.UID, Segment: seg.ID, ExpectVersion: uint64(w.segment(seg.ID).ReplicaVersion), Wanted: 0})
}

// change is the record of a sealed segment after one step of its copies.
func (w *world) segment(id storage.SegmentID) *metadata.Segment {
	w.t.Helper()
	return w.now(id.Range.Topic).Segment(id)
}

// coordinator is one within whose Run the test's goroutine is: what it spawns runs until the test ends.
func (w *world) coordinator() *Coordinator {
	c := New(Config{Self: w.self, Boot: 1}, w.deps())
	ctx, cancel := context.WithCancel(context.WithoutCancel(w.t.Context()))
	g, _ := c.begin(ctx)
	w.t.Cleanup(func() {
		cancel()
		if err := g.Wait(); err != nil {
			w.t.Error(err)
		}
	})
	return c
}

func (w *world) deps() Deps {
	return Deps{
		ControlPlane: w, Copies: w, Local: w, Store: w, Logger: slog.New(slog.DiscardHandler), Absent: w.absentFor, CheckObject: func(context.Context, *metadata.Segment) error { return w.unseen }, Brokers: w.candidates,
		Replicas: func(b storage.BrokerID) Replicas {
			if f := w.brokers[b]; f != nil {
				return f
			}
			return nil
		},
	}
}

// called counts the calls to brokers and commands to the metadata. Called with mu held.
func (w *world) called() {
	if w.calls++; w.onCall != nil {
		w.onCall(w.calls)
	}
}

func (w *world) absentFor(b storage.BrokerID) time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.absent[b]
}

// candidates are the brokers for placement: absent is who has been seen to be.
func (w *world) candidates() (out []placement.Broker) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, b := range w.state.Brokers {
		out = append(out, placement.Broker{ID: b.ID, Absent: w.absent[b.ID] > 0, Draining: b.State != root.BrokerActive, Failed: w.brokers[b.ID] != nil && w.brokers[b.ID].failed,
			Full: w.brokers[b.ID] != nil && w.brokers[b.ID].full})
	}
	return out
}

// giveUp removes a broker with its disk.
func (w *world) giveUp(id storage.BrokerID) {
	w.mu.Lock()
	defer w.mu.Unlock()
	next := *w.state
	next.Brokers = slices.DeleteFunc(slices.Clone(w.state.Brokers), func(b root.Broker) bool { return b.ID == id })
	next.Removed, next.GivenUp = append(slices.Clone(next.Removed), id), append(slices.Clone(next.GivenUp), id)
	slices.Sort(next.Removed)
	slices.Sort(next.GivenUp)
	w.state = &next
	w.brokers[id].away = true
}

// set changes what root knows of a broker.
func (w *world) set(id storage.BrokerID, f func(*root.Broker)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	next := *w.state
	next.Brokers = slices.Clone(w.state.Brokers)
	for i := range next.Brokers {
		if next.Brokers[i].ID == id {
			f(&next.Brokers[i])
		}
	}
	w.state = &next
}

// ControlPlane.

func (w *world) view() *metadata.View {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.machine.View()
}

func (w *world) CachedActiveTopic(uid storage.TopicUID) (*metadata.Topic, error) {
	return w.view().ActiveTopic(uid)
}

func (w *world) CachedTopicByUID(uid storage.TopicUID) (*metadata.Topic, bool) {
	t := w.view().TopicByUID(uid)
	return t, t != nil
}

func (w *world) Await(ctx context.Context, uid storage.TopicUID, until func(*metadata.Topic) bool) (*metadata.Topic, error) {
	for {
		w.mu.Lock()
		changed := w.changed
		w.mu.Unlock()
		if t, ok := w.CachedTopicByUID(uid); ok && until(t) {
			return t, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (w *world) CachedTopics(uint32) []*metadata.Topic {
	w.mu.Lock()
	old := w.old
	w.mu.Unlock()
	if old != nil {
		return slices.Collect(old.Topics)
	}
	return slices.Collect(w.view().Topics)
}

func (w *world) ReadTopic(_ context.Context, name string) (*metadata.Topic, error) {
	w.mu.Lock()
	err := w.noRead
	w.mu.Unlock()
	if t, outcome := w.view().Topic(name); err == nil && outcome == metadata.OutcomeOK {
		return t, nil
	}
	return nil, errors.Join(err, storage.ErrUnavailable)
}

func (w *world) CachedDeleting(uint32) []*metadata.Topic {
	return slices.Collect(w.view().Deleting)
}

func (w *world) Vnodes() []uint32      { return []uint32{0} }
func (w *world) Leader(uint32) bool    { return true }
func (w *world) Full() <-chan struct{} { return nil }

func (w *world) CoordinatorOf(storage.TopicUID) (storage.BrokerID, bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.self, true
}

func (w *world) OpenSegment(_ context.Context, c metadata.OpenSegment) (*metadata.Segment, error) {
	r, err := w.command(&c)
	return r.Segment, err
}

func (w *world) ReplaceRanges(_ context.Context, c metadata.ReplaceRanges) (*metadata.Topic, error) {
	if w.refuse != nil {
		return nil, w.refuse
	}
	if w.onReplace != nil && len(c.Seals) > 0 {
		w.onReplace()
	}
	if _, err := w.command(&c); err != nil {
		return nil, err
	}
	return w.now(c.Topic), nil
}

func (w *world) SealSegment(ctx context.Context, c metadata.SealSegment) (controlplane.Sealed, error) {
	w.do(w.called)
	if ctx.Err() != nil {
		return controlplane.Sealed{}, storage.ErrOutcomeUnknown
	}
	r, err := w.command(&c)
	return controlplane.Sealed{Segment: r.Segment, Next: r.Next, Already: r.Already}, err
}

func (w *world) UpdateReplicas(_ context.Context, c metadata.UpdateReplicas) (*metadata.Segment, error) {
	w.do(func() {
		w.said = append(w.said, fmt.Sprintf("%s %x", [...]string{metadata.ReplicaIncoming: "incoming", metadata.ReplicaConfirm: "confirm", metadata.ReplicaDrop: "drop"}[c.Change], uint64(c.Broker)))
	})
	r, err := w.command(&c)
	return r.Segment, err
}

func (w *world) ResolveSegment(_ context.Context, c metadata.ResolveSegment) (*metadata.Segment, error) {
	c.Time = 9
	r, err := w.command(&c)
	return r.Segment, err
}

func (w *world) ForgetTopic(_ context.Context, name string, uid storage.TopicUID) error {
	_, err := w.command(&metadata.ForgetTopic{Name: name, UID: uid})
	return err
}

func (w *world) NewNonce() (n metadata.Nonce, _ error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.nonces++
	binary.BigEndian.PutUint64(n[:], w.nonces)
	return n, nil
}

func (w *world) Watch() *watch.Watcher     { return w.plane.Watch() }
func (w *world) CachedPolicy() root.Policy { return w.CachedState().Policy }
func (w *world) CachedPolicyOf(t *metadata.Topic) (root.Policy, bool) {
	if t.Policy == "" {
		return w.CachedPolicy(), true
	}
	return w.CachedState().PolicyOf(t.Policy)
}

func (w *world) ReadState(context.Context) (*root.State, error) { return w.CachedState(), nil }
func (w *world) CachedState() *root.State {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.state
}

// Copies, Local and Store.

func (w *world) Heal(_ context.Context, seg *metadata.Segment) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.said = append(w.said, "heal")
	if w.healErr == nil {
		w.healed = append(w.healed, seg.ID)
	}
	return w.healErr
}

func (w *world) CheckCopy(*metadata.Segment, func(int) error) error { return nil }
func (w *world) Assemble(_ context.Context, seg *metadata.Segment) (heal.Assembled, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	out := heal.Assembled{Recorded: w.together, Lost: w.lost, Silent: w.silent}
	for _, b := range seg.Replicas { // together they hold what each does
		if p := w.brokers[b].prefix; p.Found && p.End > out.End && !w.brokers[b].away {
			out.Recorded = p.Recorded
		}
	}
	return out, w.togetherErr
}
func (w *world) Serving() []replica.Load                                              { return nil }
func (w *world) Traffic(map[storage.RangeID]bool) map[storage.RangeID]replica.Traffic { return nil }
func (w *world) Rejoin(context.Context, storage.SegmentID) error                      { return nil }
func (w *world) Fenced(id storage.SegmentID) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Contains(w.brokers[w.self].voted, id)
}
func (w *world) Doubt(id storage.SegmentID, _ storage.End) {
	w.do(func() { w.doubted = append(w.doubted, id) })
}
func (w *world) Live() []storage.SegmentID          { return w.live }
func (w *world) List() ([]storage.SegmentID, error) { return w.listed, nil }

func (w *world) ListTopic(topic storage.TopicUID) (out []storage.SegmentID, err error) {
	for _, id := range w.listed {
		if id.Range.Topic == topic {
			out = append(out, id)
		}
	}
	return out, nil
}

// Replicas.

// answer is whether the broker answers at all.
func (b *fakeBroker) answer(count *int) error {
	if b.away {
		return fmt.Errorf("broker %s: %w", b.id, storage.ErrUnavailable)
	}
	b.w.called()
	*count++
	return nil
}

func (b *fakeBroker) Open(ctx context.Context, o wire.Open) error {
	b.w.mu.Lock()
	defer b.w.mu.Unlock()
	if b.slow > 0 {
		ready, ordered := b.ready[string(o.Header)]
		if time.Now().Before(ready) {
			return fmt.Errorf("it is being opened: %w", storage.ErrUnavailable)
		}
		if !ordered { // it is done whether somebody waits or not, behind what the disk has to do already
			if ready = time.Now(); ready.Before(b.busy) {
				ready = b.busy
			}
			ready = ready.Add(b.slow)
			if b.ready == nil {
				b.ready = map[string]time.Time{}
			}
			b.busy, b.ready[string(o.Header)] = ready, ready
			b.w.mu.Unlock()
			_ = pause.For(ctx, time.Until(ready))
			b.w.mu.Lock()
			if ctx.Err() != nil {
				return fmt.Errorf("%w: %w", storage.ErrUnavailable, ctx.Err())
			}
		}
	}
	if err := b.answer(&b.opened); err != nil {
		return err
	}
	return b.opens
}

func (b *fakeBroker) Ask(context.Context, storage.SegmentID) (bool, error) {
	b.w.mu.Lock()
	defer b.w.mu.Unlock()
	return b.serves, b.answer(&b.asked)
}

func (b *fakeBroker) Drain(context.Context, storage.SegmentID) error {
	b.w.mu.Lock()
	defer b.w.mu.Unlock()
	return b.answer(&b.drained)
}

func (b *fakeBroker) Fence(ctx context.Context, id storage.SegmentID, _ []byte) (rangelog.Vote, error) {
	b.w.mu.Lock()
	hangs := b.hangs
	b.w.mu.Unlock()
	if hangs {
		<-ctx.Done()
		return rangelog.Vote{}, storage.ErrUnavailable
	}
	b.w.mu.Lock()
	defer b.w.mu.Unlock()
	if err := b.answer(&b.fenced); err != nil {
		return rangelog.Vote{}, err
	}
	if b.noVote == nil {
		b.voted = append(b.voted, id)
	}
	return b.vote, b.noVote
}

func (b *fakeBroker) Extend(_ context.Context, _ storage.SegmentID, from storage.BrokerID, end storage.End) (storage.End, storage.Digest, error) {
	b.w.mu.Lock()
	defer b.w.mu.Unlock()
	var n int
	if err := b.answer(&n); err != nil {
		return 0, 0, err
	}
	if b.extends != nil {
		return 0, 0, b.extends
	}
	b.extendedFrom = from
	return end, b.w.brokers[from].vote.Digest, nil
}

func (b *fakeBroker) Seal(_ context.Context, id storage.SegmentID, _ storage.End, _ storage.Digest) error {
	b.w.mu.Lock()
	defer b.w.mu.Unlock()
	b.sealed = append(b.sealed, id)
	return nil
}

func (b *fakeBroker) Drop(_ context.Context, id storage.SegmentID) error {
	b.w.mu.Lock()
	defer b.w.mu.Unlock()
	var n int
	if err := b.answer(&n); err != nil {
		return err
	}
	b.dropped = append(b.dropped, id)
	return nil
}

func (b *fakeBroker) Prefix(_ context.Context, id storage.SegmentID, _ storage.End) (wire.Prefix, error) {
	b.w.mu.Lock()
	defer b.w.mu.Unlock()
	var n int
	if err := b.answer(&n); err != nil || !b.whole {
		return b.prefix, err
	}
	end, bytes, digest := b.w.machine.View().TopicByUID(id.Range.Topic).Segment(id).Remaining()
	return wire.Prefix{Found: true, Recorded: rangelog.Recorded{End: end, Bytes: int64(bytes), Digest: digest}}, nil
}

// fences is how many brokers were told to fence.
func (w *world) fences() (n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for b := range maps.Values(w.brokers) {
		n += b.fenced
	}
	return n
}

// after lets time pass: in a bubble of synctest it costs none.
func after(d time.Duration) { <-time.After(d) }
