// Package fakecluster is a test double for the coordinator and repair services: a real metadata
// state machine and scripted brokers, without disk or network.
package fakecluster

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/internal/core/traffic"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/segments/repair/healing"
	"github.com/malachilog/malachi/services/segments/replica"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

// Test brokers. BrokerA is the coordinator by default.
const (
	BrokerA storage.BrokerID = 0xa1
	BrokerB storage.BrokerID = 0xb2
	BrokerC storage.BrokerID = 0xc3
	BrokerD storage.BrokerID = 0xd4
)

// ReplaceAfter is the setting replace_after of the cluster.
const ReplaceAfter = 10 * time.Minute

// Cluster combines one real metadata state machine with scripted brokers.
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
	HealErr      error         // also returned by AdmitCatchUp
	CopyErr      error         // returned by CheckCopy
	Disks        map[storage.BrokerID]*space.Report
	StaleView    *metadata.View // if set, CachedTopics returns this view's topics
	ReplaceErr   error          // returned by ReplaceRanges
	OnReplace    func()         // called before a ReplaceRanges with seals is applied
	ReadErr      error          // returned by ReadTopic and CheckContact
	Assembled    rangelog.Recorded
	Lost         []metadata.LostRegion
	Silent       []storage.BrokerID
	AssembleErr  error
	ObjectErr    error // simulates an unreachable bucket
	Healed       []storage.SegmentID
	Doubted      []storage.SegmentID
	LiveSegments []storage.SegmentID // returned by Live
	Listed       []storage.SegmentID
	Traffic      *traffic.Snapshot
	history      *redundancy.History
	plane        controlplane.ControlPlane // provides watchers that never fire
}

// New returns a cluster of the given brokers.
func New(t testing.TB, ids ...storage.BrokerID) *Cluster {
	w := &Cluster{
		T: t, Self: BrokerA, machine: metadata.New(storage.CurrentLevel), Brokers: map[storage.BrokerID]*Broker{},
		Absent: map[storage.BrokerID]time.Duration{}, changed: make(chan struct{}), Traffic: &traffic.Snapshot{},
		State: &root.State{Cluster: storage.ClusterID{7}, Level: storage.CurrentLevel, Policy: root.Policy{
			Version: 1, ReplicationFactor: 3, Acks: root.AcksQuorum, MinDomains: 1, Placement: root.PlacementSoft,
			SegmentMaxBytes: root.DefaultSegmentMaxBytes, SegmentMaxAge: root.DefaultSegmentMaxAge,
		}},
	}
	for _, id := range ids {
		w.Brokers[id] = &Broker{w: w, ID: id, FenceResponse: rangelog.FenceResponse{End: 10, Pos: 1000, Digest: 77}}
		w.State.Brokers = append(w.State.Brokers, root.Broker{ID: id, Boot: 1, ReadyBoot: 1})
	}
	ago := 24 * time.Hour // all brokers settled long ago
	w.history = redundancy.NewHistory(ReplaceAfter, redundancy.HistoryDeps{
		Brokers: w.listBrokers, Absent: w.AbsentFor, State: w.CachedState,
		Now: func() time.Time { return time.Now().Add(-ago) },
	})
	w.Candidates()
	ago = 0
	w.MustApply(&metadata.InitVnode{
		Cluster: storage.ClusterID{7}, Vnode: 0, RingVersion: 1, Arcs: []metadata.Arc{{First: 0, Last: ^uint64(0)}},
	})
	return w
}

// Do runs f with the cluster locked.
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

// MustApply is like Apply, but fails the test on an error.
func (w *Cluster) MustApply(cmd metadata.Command) metadata.Result {
	w.T.Helper()
	r, err := w.Apply(cmd)
	if err != nil {
		w.T.Fatalf("%T: %v", cmd, err)
	}
	return r
}

// AddTopic creates a topic with one range.
func (w *Cluster) AddTopic(name string) *metadata.Topic {
	w.T.Helper()
	var uid storage.TopicUID
	copy(uid[:], name)
	nonce, _ := w.NewNonce()
	w.MustApply(&metadata.CreateTopic{Nonce: nonce, UID: uid, Name: name, InitialRanges: 1, Time: 1})
	return w.Topic(uid)
}

// Topic returns a topic's current metadata.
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
		TopicName:         t.Name,
		Topic:             t.UID,
		Range:             r.ID,
		Seq:               r.NextSegment,
		Base:              r.SealedEnd.Next(),
		Nonce:             nonce,
		Replicas:          set,
		Quorum:            q,
		ReplicationFactor: w.CachedPolicy().ReplicationFactor,
		PrimaryBoot:       1,
		Header:            []byte("header"),
		Time:              2,
	}).Segment
}

// SetIntact sets Intact on the given brokers, or on all if none is given.
func (w *Cluster) SetIntact(are bool, brokers ...storage.BrokerID) {
	w.Do(func() {
		for id, b := range w.Brokers {
			if len(brokers) == 0 || slices.Contains(brokers, id) {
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

// AddSealed records a sealed segment of ten records.
func (w *Cluster) AddSealed(t *metadata.Topic, set ...storage.BrokerID) *metadata.Segment {
	w.T.Helper()
	seg := w.AddOpen(t, 2, set...)
	nonce, _ := w.NewNonce()
	return w.MustApply(&metadata.SealSegment{
		TopicName: t.Name,
		Topic:     t.UID,
		Segment:   seg.ID,
		Nonce:     nonce,
		End:       storage.EndAfter(seg.Base, 10),
		DataBytes: 1000,
		Digest:    77,
		Holders:   set,
		Time:      3,
		Reason:    metadata.SealSize,
	}).Segment
}

// Upload marks a segment as tiered.
func (w *Cluster) Upload(t *metadata.Topic, seg *metadata.Segment) {
	w.T.Helper()
	w.MustApply(&metadata.RaiseAttempt{TopicName: t.Name, Topic: t.UID, Segment: seg.ID})
	w.MustApply(&metadata.MarkTiered{
		TopicName:   t.Name,
		Topic:       t.UID,
		Segment:     seg.ID,
		Attempt:     1,
		DataBytes:   1000,
		Digest:      77,
		ObjectBytes: 1099,
		Bucket:      "dir:/b",
		Time:        9,
	})
}

// Evict marks a segment as tiered, with no local replicas wanted.
func (w *Cluster) Evict(t *metadata.Topic, seg *metadata.Segment) {
	w.T.Helper()
	w.Upload(t, seg)
	w.MustApply(&metadata.DropLocal{
		TopicName:     t.Name,
		Topic:         t.UID,
		Segment:       seg.ID,
		ExpectVersion: uint64(w.Segment(seg.ID).ReplicaVersion),
		Wanted:        0,
	})
}

// Segment returns a segment's current metadata.
func (w *Cluster) Segment(id storage.SegmentID) *metadata.Segment {
	w.T.Helper()
	return w.Topic(id.Range.Topic).Segment(id)
}

// called counts a broker call or metadata command. The caller must hold mu.
func (w *Cluster) called() {
	w.Calls++
	if w.OnCall != nil {
		w.OnCall(w.Calls)
	}
}

// AbsentFor returns how long a broker has been offline.
func (w *Cluster) AbsentFor(b storage.BrokerID) time.Duration {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	return w.Absent[b]
}

// Candidates returns the brokers for placement.
func (w *Cluster) Candidates() []placement.Broker { return w.history.Brokers() }

// SetZones spreads replicas by zone, and puts the brokers into zones, in the order of New.
func (w *Cluster) SetZones(zones ...string) {
	w.Do(func() {
		w.State.Policy.SpreadBy = "zone"
		for i, zone := range zones {
			w.State.Brokers[i].Attributes = map[string]string{"zone": zone}
		}
	})
}

func (w *Cluster) listBrokers() (out []placement.Broker) {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	for _, b := range w.State.Brokers {
		out = append(out, placement.Broker{
			ID:         b.ID,
			Attributes: b.Attributes,
			Absent:     w.Absent[b.ID] > 0,
			Draining:   b.State != root.BrokerActive,
			Failed:     w.Brokers[b.ID] != nil && w.Brokers[b.ID].Failed,
			Full:       w.Brokers[b.ID] != nil && w.Brokers[b.ID].Full,
			Disk:       w.Disks[b.ID],
			Degraded:   w.Brokers[b.ID] != nil && w.Brokers[b.ID].Degraded,
			Skewed:     w.Brokers[b.ID] != nil && w.Brokers[b.ID].Skewed,
		})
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

// UpdateBroker edits a broker's registration.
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

// View returns the current metadata.
func (w *Cluster) View() *metadata.View {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	return w.machine.View()
}

// CachedActiveTopic fakes the control plane method.
func (w *Cluster) CachedActiveTopic(uid storage.TopicUID) (*metadata.Topic, error) {
	return w.View().ActiveTopic(uid)
}

// CachedTopicByUID fakes the control plane method.
func (w *Cluster) CachedTopicByUID(uid storage.TopicUID) (*metadata.Topic, bool) {
	t := w.View().TopicByUID(uid)
	return t, t != nil
}

// Await fakes the control plane method.
func (w *Cluster) Await(
	ctx context.Context, uid storage.TopicUID, until func(*metadata.Topic) bool,
) (*metadata.Topic, error) {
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

// CachedTopics fakes the control plane method.
func (w *Cluster) CachedTopics(uint32) []*metadata.Topic {
	w.Mu.Lock()
	old := w.StaleView
	w.Mu.Unlock()
	if old != nil {
		return slices.Collect(old.Topics)
	}
	return slices.Collect(w.View().Topics)
}

// CachedTopicsWithDrains fakes the control plane method.
func (w *Cluster) CachedTopicsWithDrains(vnode uint32) []*metadata.Topic {
	return append(w.CachedTopics(vnode), slices.DeleteFunc(w.CachedDeleting(vnode), (*metadata.Topic).IsDiscarded)...)
}

// ReadTopic fakes the control plane method.
func (w *Cluster) ReadTopic(_ context.Context, name string) (*metadata.Topic, error) {
	w.Mu.Lock()
	err := w.ReadErr
	w.Mu.Unlock()
	switch t, outcome := w.View().Topic(name); {
	case err == nil && outcome == metadata.OutcomeOK:
		return t, nil
	case err == nil && outcome == metadata.OutcomeNotFound:
		return nil, storage.ErrTopicNotFound
	}
	return nil, errors.Join(err, storage.ErrUnavailable)
}

// CheckContact fakes the control plane method.
func (w *Cluster) CheckContact(string) error {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	return w.ReadErr
}

// CachedDeleting fakes the control plane method.
func (w *Cluster) CachedDeleting(uint32) []*metadata.Topic {
	return slices.Collect(w.View().Deleting)
}

// Vnodes fakes the control plane method.
func (w *Cluster) Vnodes() []uint32 { return []uint32{0} }

// Leader fakes the control plane method.
func (w *Cluster) Leader(uint32) bool { return true }

// LeaderOf fakes the control plane method.
func (w *Cluster) LeaderOf(uint32) (storage.BrokerID, bool) {
	return w.CoordinatorOf(storage.TopicUID{})
}

// Full fakes the control plane method.
func (w *Cluster) Full() <-chan struct{} { return nil }

// CoordinatorOf fakes the control plane method.
func (w *Cluster) CoordinatorOf(storage.TopicUID) (storage.BrokerID, bool) {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	return w.Self, true
}

// OpenSegment fakes the control plane method.
func (w *Cluster) OpenSegment(_ context.Context, c metadata.OpenSegment) (*metadata.Segment, error) {
	r, err := w.Apply(&c)
	return r.Segment, err
}

// ReplaceRanges fakes the control plane method.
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

// SealSegment fakes the control plane method.
func (w *Cluster) SealSegment(ctx context.Context, c metadata.SealSegment) (controlplane.Sealed, error) {
	w.Do(w.called)
	if ctx.Err() != nil {
		return controlplane.Sealed{}, storage.ErrOutcomeUnknown
	}
	r, err := w.Apply(&c)
	return controlplane.Sealed{Segment: r.Segment, Next: r.Next, Already: r.Already}, err
}

// UpdateReplicas fakes the control plane method.
func (w *Cluster) UpdateReplicas(_ context.Context, c metadata.UpdateReplicas) (*metadata.Segment, error) {
	w.Do(func() {
		w.Commands = append(w.Commands, fmt.Sprintf("%s %x",
			[...]string{
				metadata.ReplicaIncoming: "incoming", metadata.ReplicaConfirm: "confirm", metadata.ReplicaDrop: "drop",
			}[c.Change], uint64(c.Broker)))
	})
	r, err := w.Apply(&c)
	return r.Segment, err
}

// Tier fakes the control plane method.
func (w *Cluster) Tier(_ context.Context, c metadata.TierCommand) (*metadata.Segment, error) {
	r, err := w.Apply(c)
	return r.Segment, err
}

// ResolveSegment fakes the control plane method.
func (w *Cluster) ResolveSegment(_ context.Context, c metadata.ResolveSegment) (*metadata.Segment, error) {
	c.Time = 9
	r, err := w.Apply(&c)
	return r.Segment, err
}

// ForgetTopic fakes the control plane method.
func (w *Cluster) ForgetTopic(_ context.Context, name string, uid storage.TopicUID) error {
	_, err := w.Apply(&metadata.ForgetTopic{Name: name, UID: uid})
	return err
}

// NewNonce fakes the control plane method.
func (w *Cluster) NewNonce() (n metadata.Nonce, _ error) {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	w.nonces++
	binary.BigEndian.PutUint64(n[:], w.nonces)
	return n, nil
}

// Watch fakes the control plane method.
func (w *Cluster) Watch() *watch.Watcher { return w.plane.Watch() }

// CachedPolicy fakes the control plane method.
func (w *Cluster) CachedPolicy() root.Policy { return w.CachedState().Policy }

// CachedPolicyOf fakes the control plane method.
func (w *Cluster) CachedPolicyOf(t *metadata.Topic) (root.Policy, bool) {
	if t.Policy == "" {
		return w.CachedPolicy(), true
	}
	return w.CachedState().PolicyOf(t)
}

// ReadState fakes the control plane method.
func (w *Cluster) ReadState(context.Context) (*root.State, error) { return w.CachedState(), nil }

// CachedState fakes the control plane method.
func (w *Cluster) CachedState() *root.State {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	return w.State
}

// Heal fakes the healer method.
func (w *Cluster) Heal(_ context.Context, seg *metadata.Segment) error {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	w.Commands = append(w.Commands, "heal")
	if w.HealErr == nil {
		w.Healed = append(w.Healed, seg.ID)
	}
	return w.HealErr
}

// CheckCopy fakes the healer method.
func (w *Cluster) CheckCopy(*metadata.Segment, func(int) error) error { return w.CopyErr }

// AdmitCatchUp fakes the healer method.
func (w *Cluster) AdmitCatchUp(*metadata.Segment) (done func(), _ error) { return func() {}, w.HealErr }

// IsShort reports no replica as incomplete.
func (w *Cluster) IsShort(context.Context, storage.BrokerID, *metadata.Segment) bool { return false }

// Assemble fakes the healer method.
func (w *Cluster) Assemble(_ context.Context, seg *metadata.Segment) (healing.Assembled, error) {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	out := healing.Assembled{Recorded: w.Assembled, Lost: w.Lost, Unreachable: w.Silent}
	for _, b := range seg.Replicas { // together they hold what each does
		if p := w.Brokers[b].Verified; p.Found && p.End > out.End && !w.Brokers[b].Unreachable {
			out.Recorded = p.Recorded
		}
	}
	return out, w.AssembleErr
}

// Serving fakes the replica service method.
func (w *Cluster) Serving() []replica.Load { return nil }

// Rates returns Traffic.
func (w *Cluster) Rates() *traffic.Snapshot {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	return w.Traffic
}

// Rejoin fakes the replica service method.
func (w *Cluster) Rejoin(context.Context, storage.SegmentID) error { return nil }

// Fenced fakes the replica service method.
func (w *Cluster) Fenced(id storage.SegmentID) bool {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	return slices.Contains(w.Brokers[w.Self].Voted, id)
}

// ResolveAsUnknown fakes the replica service method.
func (w *Cluster) ResolveAsUnknown(id storage.SegmentID, _ storage.End) {
	w.Do(func() { w.Doubted = append(w.Doubted, id) })
}

// Live fakes the store method.
func (w *Cluster) Live() []storage.SegmentID { return w.LiveSegments }

// LiveOfTopic fakes the store method.
func (w *Cluster) LiveOfTopic(uid storage.TopicUID) []storage.SegmentID {
	return slices.DeleteFunc(slices.Clone(w.Live()), func(id storage.SegmentID) bool { return id.Range.Topic != uid })
}

// TakeChanged reports all live segments as changed.
func (w *Cluster) TakeChanged() []storage.SegmentID { return slices.Clone(w.Live()) }

// IsLive reports whether LiveSegments has id.
func (w *Cluster) IsLive(id storage.SegmentID) bool { return slices.Contains(w.LiveSegments, id) }

// VerifyOpen fakes the store method.
func (w *Cluster) VerifyOpen(storage.SegmentID, func(int) error) error { return nil }

// StayFullWithout fakes the store method.
func (w *Cluster) StayFullWithout(storage.SegmentID) {}

// ForgetRefusals fakes the store method.
func (w *Cluster) ForgetRefusals() {}

// List fakes the store method.
func (w *Cluster) List() ([]storage.SegmentID, error) { return w.Listed, nil }

// ListTopic fakes the store method.
func (w *Cluster) ListTopic(topic storage.TopicUID) (out []storage.SegmentID, err error) {
	for _, id := range w.Listed {
		if id.Range.Topic == topic {
			out = append(out, id)
		}
	}
	return out, nil
}

// ListRange fakes the store method.
func (w *Cluster) ListRange(r storage.RangeID) ([]storage.SegmentID, error) {
	return slices.DeleteFunc(slices.Clone(w.Listed), func(id storage.SegmentID) bool { return id.Range != r }), nil
}

// MarkRecovered leaves a topic's only range sealing, as a cluster recovery does.
func (w *Cluster) MarkRecovered(id storage.RangeID) {
	t := w.Topic(id.Topic)
	r := *t.Range(id)
	r.State, r.NextTimeline = metadata.RangeSealing, 0x77
	rebuild := w.View().Rebuild(storage.CurrentLevel)
	rebuild.Put(t.WithRecoveredRanges([]*metadata.Range{&r}, 1))
	view, err := rebuild.Finish()
	if err != nil {
		w.T.Fatal(err)
	}
	var image bytes.Buffer
	w.Do(func() { err = errors.Join(view.WriteSnapshot(&image), w.machine.Restore(&image)) })
	if err != nil {
		w.T.Fatal(err)
	}
}

// CountFences returns the total number of Fence calls.
func (w *Cluster) CountFences() (n int) {
	w.Mu.Lock()
	defer w.Mu.Unlock()
	for b := range maps.Values(w.Brokers) {
		n += b.Fenced
	}
	return n
}
