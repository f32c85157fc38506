// Package fakecluster is a test double for the coordinator and repair services: a real metadata state machine and scripted brokers, without disk or network.
package fakecluster

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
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
	"github.com/malachilog/malachi/services/repair/heal"
	"github.com/malachilog/malachi/services/replica"
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

// The brokers of the tests. The coordinator is that of BrokerA, unless a test says otherwise.
const (
	BrokerA storage.BrokerID = 0xa1
	BrokerB storage.BrokerID = 0xb2
	BrokerC storage.BrokerID = 0xc3
	BrokerD storage.BrokerID = 0xd4
)

// Cluster is a cluster's metadata, one real vnode machine, and brokers that do as a test says. It implements ControlPlane, Copies, Local and Store.
type Cluster struct {
	T    testing.TB
	Self storage.BrokerID

	Mu           sync.Mutex
	machine      *metadata.Machine
	State        *root.State
	Brokers      map[storage.BrokerID]*Broker
	Absent       map[storage.BrokerID]time.Duration
	nonces       uint64
	Calls        int
	OnCall       func(n int)
	changed      chan struct{} // closed when the metadata changes
	Commands     []string      // commands, in order
	HealErr      error
	StaleView    *metadata.View // what Topics shows, if set: this broker has applied no more
	ReplaceErr   error          // what a replacement of ranges fails with
	OnReplace    func()         // called before a replacement with closed segments is recorded
	ReadErr      error          // what a read of the record as it is now fails with
	Assembled    rangelog.Recorded
	Lost         []metadata.LostPlace
	Silent       []storage.BrokerID
	AssembleErr  error
	ObjectErr    error // why this broker does not see objects
	Healed       []storage.SegmentID
	Doubted      []storage.SegmentID
	LiveSegments []storage.SegmentID // of Store
	Listed       []storage.SegmentID
	plane        controlplane.ControlPlane // gives watchers that nothing wakes
}

// Broker answers for the replicas of one broker. Its fields are set under the Cluster's lock, by do.
type Broker struct {
	w           *Cluster
	ID          storage.BrokerID
	Hangs       bool // its fence does not return
	Unreachable bool // does not answer, and nobody has noticed
	Serves      bool
	Failed      bool // its storage has failed, and it has told so
	Full        bool // the same of its disk
	Vote        rangelog.Vote
	FenceErr    error
	ExtendErr   error
	OpenErr     error
	Verified    wire.Prefix
	Intact      bool // its copies are what is recorded, whatever prefix says

	Asked, Drained, Fenced, Opened int
	ExtendedFrom                   storage.BrokerID
	Dropped, Sealed, Voted         []storage.SegmentID // voted: fenced
	OpenDelay                      time.Duration       // that the disk takes for opening a replica, one after the other
	busy                           time.Time           // until when it has to do
	ready                          map[string]time.Time
}

func New(t testing.TB, ids ...storage.BrokerID) *Cluster {
	w := &Cluster{
		T: t, Self: BrokerA, machine: metadata.New(storage.CurrentLevel), Brokers: map[storage.BrokerID]*Broker{},
		Absent: map[storage.BrokerID]time.Duration{}, changed: make(chan struct{}),
		State: &root.State{Cluster: storage.ClusterID{7}, Level: storage.CurrentLevel, Policy: root.Policy{
			Version: 1, ReplicationFactor: 3, Acks: root.AcksQuorum, MinDomains: 1, Placement: root.PlacementSoft,
			SegmentMaxBytes: root.DefaultSegmentMaxBytes, SegmentMaxAge: root.DefaultSegmentMaxAge,
		}},
	}
	for _, id := range ids {
		w.Brokers[id] = &Broker{w: w, ID: id, Vote: rangelog.Vote{End: 10, Pos: 1000, Digest: 77}}
		w.State.Brokers = append(w.State.Brokers, root.Broker{ID: id, Boot: 1, ReadyBoot: 1})
	}
	w.MustApply(&metadata.InitVnode{Cluster: storage.ClusterID{7}, Vnode: 0, RingVersion: 1, Arcs: []metadata.Arc{{First: 0, Last: ^uint64(0)}}})
	return w
}

// Do changes what the brokers do.
func (w *Cluster) Do(f func()) {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	f()
}

// Apply applies a command to the real machine.
func (w *Cluster) Apply(cmd metadata.Command) (metadata.Result, error) {
	w.Mu.Lock()
	defer w.Mu.Unlock()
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

func (w *Cluster) MustApply(cmd metadata.Command) metadata.Result {
	w.T.Helper()
	r, err := w.Apply(cmd)
	if err != nil {
		w.T.Fatalf("%T: %v", cmd, err)
	}
	return r
}

// AddTopic makes a topic with one range.
func (w *Cluster) AddTopic(name string) *metadata.Topic {
	w.T.Helper()
	var uid storage.TopicUID
	copy(uid[:], name)
	nonce, _ := w.NewNonce()
	w.MustApply(&metadata.CreateTopic{Nonce: nonce, UID: uid, Name: name, InitialRanges: 1, Time: 1})
	return w.Topic(uid)
}

// Topic is a topic as it is recorded now.
func (w *Cluster) Topic(uid storage.TopicUID) *metadata.Topic {
	w.T.Helper()
	t, ok := w.CachedTopicByUID(uid)
	if !ok {
		w.T.Fatal("the topic is gone")
	}
	return t
}

// AddOpen records an open segment of the topic's one range on a set.
func (w *Cluster) AddOpen(t *metadata.Topic, q int, set ...storage.BrokerID) *metadata.Segment {
	w.T.Helper()
	r := w.Topic(t.UID).Owners()[0]
	nonce, _ := w.NewNonce()
	return w.MustApply(&metadata.OpenSegment{
		TopicName: t.Name, Topic: t.UID, Range: r.ID, Seq: r.NextSegment, Base: r.SealedEnd.Next(), Nonce: nonce, Replicas: set, Quorum: q,
		ReplicationFactor: w.CachedPolicy().ReplicationFactor, PrimaryBoot: 1, Header: []byte("header"), Time: 2,
	}).Segment
}

// SetIntact says whether the copies of some brokers are what is recorded; of all, if none is named.
func (w *Cluster) SetIntact(are bool, of ...storage.BrokerID) {
	w.Do(func() {
		for id, b := range w.Brokers {
			if len(of) == 0 || slices.Contains(of, id) {
				b.Intact = are
			}
		}
	})
}

// SetReplicationFactor changes the policy.
func (w *Cluster) SetReplicationFactor(n int) {
	w.Do(func() {
		next := *w.State
		next.Policy.ReplicationFactor = n
		w.State = &next
	})
}

// sealed records a sealed segment of ten records on a set.
func (w *Cluster) AddSealed(t *metadata.Topic, set ...storage.BrokerID) *metadata.Segment {
	w.T.Helper()
	seg := w.AddOpen(t, 2, set...)
	nonce, _ := w.NewNonce()
	return w.MustApply(&metadata.SealSegment{
		TopicName: t.Name, Topic: t.UID, Segment: seg.ID, Nonce: nonce, End: storage.EndAfter(seg.Base, 10), DataBytes: 1000, Digest: 77,
		Votes: set, Time: 3, Reason: metadata.SealSize,
	}).Segment
}

// Evict records an object of a segment, and that no local copy is wanted any more.
func (w *Cluster) Evict(t *metadata.Topic, seg *metadata.Segment) {
	w.T.Helper()
	w.MustApply(&metadata.RaiseAttempt{TopicName: t.Name, Topic: t.UID, Segment: seg.ID})
	w.MustApply(&metadata.MarkTiered{TopicName: t.Name, Topic: t.UID, Segment: seg.ID, Attempt: 1, DataBytes: 1000, Digest: 77, ObjectBytes: 1099, Bucket: "dir:/b", Time: 9})
	w.MustApply(&metadata.DropLocal{TopicName: t.Name, Topic: t.UID, Segment: seg.ID, ExpectVersion: uint64(w.Segment(seg.ID).ReplicaVersion), Wanted: 0})
}

// change is the record of a sealed segment after one step of its copies.
func (w *Cluster) Segment(id storage.SegmentID) *metadata.Segment {
	w.T.Helper()
	return w.Topic(id.Range.Topic).Segment(id)
}

// called counts the calls to brokers and commands to the metadata. Called with mu held.
func (w *Cluster) called() {
	if w.Calls++; w.OnCall != nil {
		w.OnCall(w.Calls)
	}
}

func (w *Cluster) AbsentFor(b storage.BrokerID) time.Duration {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	return w.Absent[b]
}

// Candidates are the brokers for placement: absent is who has been seen to be.
func (w *Cluster) Candidates() (out []placement.Broker) {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	for _, b := range w.State.Brokers {
		out = append(out, placement.Broker{ID: b.ID, Absent: w.Absent[b.ID] > 0, Draining: b.State != root.BrokerActive, Failed: w.Brokers[b.ID] != nil && w.Brokers[b.ID].Failed,
			Full: w.Brokers[b.ID] != nil && w.Brokers[b.ID].Full})
	}
	return out
}

// DeclareLost removes a broker with its disk.
func (w *Cluster) DeclareLost(id storage.BrokerID) {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	next := *w.State
	next.Brokers = slices.DeleteFunc(slices.Clone(w.State.Brokers), func(b root.Broker) bool { return b.ID == id })
	next.Removed, next.GivenUp = append(slices.Clone(next.Removed), id), append(slices.Clone(next.GivenUp), id)
	slices.Sort(next.Removed)
	slices.Sort(next.GivenUp)
	w.State = &next
	w.Brokers[id].Unreachable = true
}

// UpdateBroker changes what root knows of a broker.
func (w *Cluster) UpdateBroker(id storage.BrokerID, f func(*root.Broker)) {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	next := *w.State
	next.Brokers = slices.Clone(w.State.Brokers)
	for i := range next.Brokers {
		if next.Brokers[i].ID == id {
			f(&next.Brokers[i])
		}
	}
	w.State = &next
}

// ControlPlane.

func (w *Cluster) View() *metadata.View {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	return w.machine.View()
}

func (w *Cluster) CachedActiveTopic(uid storage.TopicUID) (*metadata.Topic, error) {
	return w.View().ActiveTopic(uid)
}

func (w *Cluster) CachedTopicByUID(uid storage.TopicUID) (*metadata.Topic, bool) {
	t := w.View().TopicByUID(uid)
	return t, t != nil
}

func (w *Cluster) Await(ctx context.Context, uid storage.TopicUID, until func(*metadata.Topic) bool) (*metadata.Topic, error) {
	for {
		w.Mu.Lock()
		changed := w.changed
		w.Mu.Unlock()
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

func (w *Cluster) CachedTopics(uint32) []*metadata.Topic {
	w.Mu.Lock()
	old := w.StaleView
	w.Mu.Unlock()
	if old != nil {
		return slices.Collect(old.Topics)
	}
	return slices.Collect(w.View().Topics)
}

func (w *Cluster) ReadTopic(_ context.Context, name string) (*metadata.Topic, error) {
	w.Mu.Lock()
	err := w.ReadErr
	w.Mu.Unlock()
	if t, outcome := w.View().Topic(name); err == nil && outcome == metadata.OutcomeOK {
		return t, nil
	}
	return nil, errors.Join(err, storage.ErrUnavailable)
}

func (w *Cluster) CachedDeleting(uint32) []*metadata.Topic {
	return slices.Collect(w.View().Deleting)
}

func (w *Cluster) Vnodes() []uint32      { return []uint32{0} }
func (w *Cluster) Leader(uint32) bool    { return true }
func (w *Cluster) Full() <-chan struct{} { return nil }

func (w *Cluster) CoordinatorOf(storage.TopicUID) (storage.BrokerID, bool) {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	return w.Self, true
}

func (w *Cluster) OpenSegment(_ context.Context, c metadata.OpenSegment) (*metadata.Segment, error) {
	r, err := w.Apply(&c)
	return r.Segment, err
}

func (w *Cluster) ReplaceRanges(_ context.Context, c metadata.ReplaceRanges) (*metadata.Topic, error) {
	if w.ReplaceErr != nil {
		return nil, w.ReplaceErr
	}
	if w.OnReplace != nil && len(c.Seals) > 0 {
		w.OnReplace()
	}
	if _, err := w.Apply(&c); err != nil {
		return nil, err
	}
	return w.Topic(c.Topic), nil
}

func (w *Cluster) SealSegment(ctx context.Context, c metadata.SealSegment) (controlplane.Sealed, error) {
	w.Do(w.called)
	if ctx.Err() != nil {
		return controlplane.Sealed{}, storage.ErrOutcomeUnknown
	}
	r, err := w.Apply(&c)
	return controlplane.Sealed{Segment: r.Segment, Next: r.Next, Already: r.Already}, err
}

func (w *Cluster) UpdateReplicas(_ context.Context, c metadata.UpdateReplicas) (*metadata.Segment, error) {
	w.Do(func() {
		w.Commands = append(w.Commands, fmt.Sprintf("%s %x", [...]string{metadata.ReplicaIncoming: "incoming", metadata.ReplicaConfirm: "confirm", metadata.ReplicaDrop: "drop"}[c.Change], uint64(c.Broker)))
	})
	r, err := w.Apply(&c)
	return r.Segment, err
}

func (w *Cluster) ResolveSegment(_ context.Context, c metadata.ResolveSegment) (*metadata.Segment, error) {
	c.Time = 9
	r, err := w.Apply(&c)
	return r.Segment, err
}

func (w *Cluster) ForgetTopic(_ context.Context, name string, uid storage.TopicUID) error {
	_, err := w.Apply(&metadata.ForgetTopic{Name: name, UID: uid})
	return err
}

func (w *Cluster) NewNonce() (n metadata.Nonce, _ error) {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	w.nonces++
	binary.BigEndian.PutUint64(n[:], w.nonces)
	return n, nil
}

func (w *Cluster) Watch() *watch.Watcher     { return w.plane.Watch() }
func (w *Cluster) CachedPolicy() root.Policy { return w.CachedState().Policy }
func (w *Cluster) CachedPolicyOf(t *metadata.Topic) (root.Policy, bool) {
	if t.Policy == "" {
		return w.CachedPolicy(), true
	}
	return w.CachedState().PolicyOf(t.Policy)
}

func (w *Cluster) ReadState(context.Context) (*root.State, error) { return w.CachedState(), nil }
func (w *Cluster) CachedState() *root.State {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	return w.State
}

// Copies, Local and Store.

func (w *Cluster) Heal(_ context.Context, seg *metadata.Segment) error {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	w.Commands = append(w.Commands, "heal")
	if w.HealErr == nil {
		w.Healed = append(w.Healed, seg.ID)
	}
	return w.HealErr
}

func (w *Cluster) CheckCopy(*metadata.Segment, func(int) error) error { return nil }
func (w *Cluster) Assemble(_ context.Context, seg *metadata.Segment) (heal.Assembled, error) {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	out := heal.Assembled{Recorded: w.Assembled, Lost: w.Lost, Unreachable: w.Silent}
	for _, b := range seg.Replicas { // together they hold what each does
		if p := w.Brokers[b].Verified; p.Found && p.End > out.End && !w.Brokers[b].Unreachable {
			out.Recorded = p.Recorded
		}
	}
	return out, w.AssembleErr
}
func (w *Cluster) Serving() []replica.Load                                              { return nil }
func (w *Cluster) Traffic(map[storage.RangeID]bool) map[storage.RangeID]replica.Traffic { return nil }
func (w *Cluster) Rejoin(context.Context, storage.SegmentID) error                      { return nil }
func (w *Cluster) Fenced(id storage.SegmentID) bool {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	return slices.Contains(w.Brokers[w.Self].Voted, id)
}
func (w *Cluster) ResolveAsUnknown(id storage.SegmentID, _ storage.End) {
	w.Do(func() { w.Doubted = append(w.Doubted, id) })
}
func (w *Cluster) Live() []storage.SegmentID          { return w.LiveSegments }
func (w *Cluster) List() ([]storage.SegmentID, error) { return w.Listed, nil }

func (w *Cluster) ListTopic(topic storage.TopicUID) (out []storage.SegmentID, err error) {
	for _, id := range w.Listed {
		if id.Range.Topic == topic {
			out = append(out, id)
		}
	}
	return out, nil
}

// Replicas.

// answer is whether the broker answers at all.
func (b *Broker) answer(count *int) error {
	if b.Unreachable {
		return fmt.Errorf("broker %s: %w", b.ID, storage.ErrUnavailable)
	}
	b.w.called()
	*count++
	return nil
}

func (b *Broker) Open(ctx context.Context, o wire.Open) error {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	if b.OpenDelay > 0 {
		ready, ordered := b.ready[string(o.Header)]
		if time.Now().Before(ready) {
			return fmt.Errorf("it is being opened: %w", storage.ErrUnavailable)
		}
		if !ordered { // it is done whether somebody waits or not, behind what the disk has to do already
			if ready = time.Now(); ready.Before(b.busy) {
				ready = b.busy
			}
			ready = ready.Add(b.OpenDelay)
			if b.ready == nil {
				b.ready = map[string]time.Time{}
			}
			b.busy, b.ready[string(o.Header)] = ready, ready
			b.w.Mu.Unlock()
			_ = pause.For(ctx, time.Until(ready))
			b.w.Mu.Lock()
			if ctx.Err() != nil {
				return fmt.Errorf("%w: %w", storage.ErrUnavailable, ctx.Err())
			}
		}
	}
	if err := b.answer(&b.Opened); err != nil {
		return err
	}
	return b.OpenErr
}

func (b *Broker) Ask(context.Context, storage.SegmentID) (bool, error) {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	return b.Serves, b.answer(&b.Asked)
}

func (b *Broker) Drain(context.Context, storage.SegmentID) error {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	return b.answer(&b.Drained)
}

func (b *Broker) Fence(ctx context.Context, id storage.SegmentID, _ []byte) (rangelog.Vote, error) {
	b.w.Mu.Lock()
	hangs := b.Hangs
	b.w.Mu.Unlock()
	if hangs {
		<-ctx.Done()
		return rangelog.Vote{}, storage.ErrUnavailable
	}
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	if err := b.answer(&b.Fenced); err != nil {
		return rangelog.Vote{}, err
	}
	if b.FenceErr == nil {
		b.Voted = append(b.Voted, id)
	}
	return b.Vote, b.FenceErr
}

func (b *Broker) Extend(_ context.Context, _ storage.SegmentID, from storage.BrokerID, end storage.End) (storage.End, storage.Digest, error) {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	var n int
	if err := b.answer(&n); err != nil {
		return 0, 0, err
	}
	if b.ExtendErr != nil {
		return 0, 0, b.ExtendErr
	}
	b.ExtendedFrom = from
	return end, b.w.Brokers[from].Vote.Digest, nil
}

func (b *Broker) Seal(_ context.Context, id storage.SegmentID, _ storage.End, _ storage.Digest) error {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	b.Sealed = append(b.Sealed, id)
	return nil
}

func (b *Broker) Drop(_ context.Context, id storage.SegmentID) error {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	var n int
	if err := b.answer(&n); err != nil {
		return err
	}
	b.Dropped = append(b.Dropped, id)
	return nil
}

func (b *Broker) Prefix(_ context.Context, id storage.SegmentID, _ storage.End) (wire.Prefix, error) {
	b.w.Mu.Lock()
	defer b.w.Mu.Unlock()
	var n int
	if err := b.answer(&n); err != nil || !b.Intact {
		return b.Verified, err
	}
	end, bytes, digest := b.w.machine.View().TopicByUID(id.Range.Topic).Segment(id).Remaining()
	return wire.Prefix{Found: true, Recorded: rangelog.Recorded{End: end, Bytes: int64(bytes), Digest: digest}}, nil
}

// CountFences is how many brokers were told to fence.
func (w *Cluster) CountFences() (n int) {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	for b := range maps.Values(w.Brokers) {
		n += b.Fenced
	}
	return n
}
