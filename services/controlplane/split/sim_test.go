package split

import (
	"bytes"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// The simulator runs the real state machines, Next and Router. A Raft group is a machine with the
// history of its states, and each broker has its own position in each history. Proposals are
// delayed, reordered, duplicated and lost, every broker drives the split, and machines restart from
// snapshots. The oracle is one machine that owns the whole ring.

const simBroker storage.BrokerID = 1 // founds all groups and holds all segments

type vnodeGroup struct {
	machine *metadata.Machine
	history []*metadata.View
}

func (g *vnodeGroup) head() *metadata.View { return g.history[len(g.history)-1] }

type broker struct {
	root    int
	applied map[uint32]int
	router  Router
	offline bool // the split does not wait for it, so its cache may miss topics
	// seen holds the highest version that a cached lookup has returned, or a command has produced.
	seen map[storage.TopicUID]uint64
}

type proposal struct {
	root  root.Command
	vnode uint32
	cmd   metadata.Command
	// For a command on a topic: its name, and the broker that waits for the result, if any.
	name   string
	client *broker
}

type sim struct {
	t       *testing.T
	rng     *rand.Rand
	root    *root.Machine
	roots   []*root.State
	vnodes  map[uint32]*vnodeGroup
	oracle  *metadata.Machine
	brokers []*broker
	network []proposal
	names   []string
	uids    []storage.TopicUID
	counter uint32
	events  map[string]int
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func pick[T any](s *sim, from []T) T { return from[s.rng.IntN(len(from))] }

func apply(m *metadata.Machine, cmd metadata.Command) metadata.Result {
	return must(m.Apply(must(metadata.Encode(cmd))))
}

func newSim(t *testing.T, seed uint64, events map[string]int) *sim {
	s := &sim{
		t: t, rng: rand.New(rand.NewPCG(seed, 0)), root: root.New(storage.CurrentLevel), events: events,
		vnodes: map[uint32]*vnodeGroup{}, oracle: metadata.New(storage.CurrentLevel),
	}
	for i := range 8 {
		s.names = append(s.names, fmt.Sprintf("topic-%d-%d", seed, i))
	}
	s.commitRoot(&root.Found{
		Cluster: storage.ClusterID{1}, Vnodes: 1, Broker: simBroker, Level: storage.CurrentLevel, Nonce: s.nonce(),
	})
	s.commitRoot(&root.RegisterBroker{ID: simBroker, Boot: 1, Nonce: s.nonce(), AdvertisedLevel: storage.CurrentLevel})
	s.commitRoot(&root.ConfirmVnode{})
	for _, cmd := range []metadata.Command{
		InitCommand(s.root.State(), s.ring().Vnode(0)), &metadata.AdoptLevel{Level: storage.CurrentLevel},
	} {
		apply(s.oracle, cmd)
		s.commit(0, cmd)
	}
	for i := range 3 {
		b := &broker{applied: map[uint32]int{0: 2}, seen: map[storage.TopicUID]uint64{}, offline: i == 2}
		s.applyRoot(b, len(s.roots)-1)
		s.brokers = append(s.brokers, b)
	}
	return s
}

func (s *sim) nonce() metadata.Nonce {
	s.counter++
	return metadata.Nonce{1, byte(s.counter), byte(s.counter >> 8)}
}

func (s *sim) ring() root.Ring { return s.root.State().Ring }

func (s *sim) group(vnode uint32) *vnodeGroup {
	if s.vnodes[vnode] == nil {
		m := metadata.New(storage.CurrentLevel)
		s.vnodes[vnode] = &vnodeGroup{m, []*metadata.View{m.View()}}
	}
	return s.vnodes[vnode]
}

func (s *sim) commitRoot(cmd root.Command) {
	before := s.root.State()
	must(s.root.Apply(must(root.Encode(cmd))))
	if s.root.State() != before {
		s.events[fmt.Sprintf("%T", cmd)]++
		s.roots = append(s.roots, s.root.State())
	}
}

func (s *sim) commit(vnode uint32, cmd metadata.Command) metadata.Result {
	g := s.group(vnode)
	res := apply(g.machine, cmd)
	g.history = append(g.history, g.machine.View())
	return res
}

func (s *sim) local(b *broker, vnode uint32) *metadata.View {
	return s.group(vnode).history[b.applied[vnode]]
}

func (s *sim) applyRoot(b *broker, to int) {
	b.root = to
	b.router = NewRouter(s.roots[to].Ring, func(vnode uint32) func() *metadata.View {
		return func() *metadata.View { return s.local(b, vnode) }
	})
}

// read is a linearizable read, which also brings the local replica up to date.
func (s *sim) read(b *broker, vnode uint32) *metadata.View {
	b.applied[vnode] = len(s.group(vnode).history) - 1
	return s.local(b, vnode)
}

// catchUp lets a broker apply some entries of one group that it knows.
func (s *sim) catchUp(b *broker) {
	if s.rng.IntN(3) == 0 {
		s.applyRoot(b, b.root+s.rng.IntN(len(s.roots)-b.root))
		return
	}
	id := pick(s, s.roots[b.root].Ring.Vnodes).ID
	if s.rng.IntN(2) == 0 {
		s.read(b, id)
	}
	b.applied[id] += s.rng.IntN(len(s.group(id).history) - b.applied[id])
}

func (s *sim) send(b *broker, name string, cmd metadata.Command) {
	vnode, _ := b.router.Route(name)
	s.network = append(s.network, proposal{vnode: vnode, cmd: cmd, name: name, client: b})
}

// deliver commits a random proposal. With faults, it may also be lost or duplicated.
func (s *sim) deliver(faults bool) {
	i := s.rng.IntN(len(s.network))
	p := s.network[i]
	s.network = slices.Delete(s.network, i, i+1)
	if faults && s.rng.IntN(10) == 0 {
		return
	}
	if faults && s.rng.IntN(4) == 0 {
		duplicate := p
		duplicate.client = nil
		s.network = append(s.network, duplicate)
	}
	if p.root != nil {
		s.commitRoot(p.root)
		return
	}
	if g := s.group(p.vnode); g.machine.View().Level() < storage.CurrentLevel {
		apply(g.machine, &metadata.AdoptLevel{Level: storage.CurrentLevel}) // as a broker does before it proposes
	}
	got := s.commit(p.vnode, p.cmd)
	if p.name == "" {
		return
	}
	if p.client != nil {
		s.read(p.client, p.vnode)
	}
	if IsStaleRoute(got) {
		s.events["stale route"]++
		if p.client != nil && faults {
			s.send(p.client, p.name, p.cmd)
		}
		return
	}
	want := apply(s.oracle, p.cmd)
	want.RingVersion = got.RingVersion
	if !reflect.DeepEqual(got, want) {
		s.t.Fatalf("vnode %d answers %T with %+v, and the oracle with %+v", p.vnode, p.cmd, got, want)
	}
	if got.Outcome == metadata.OutcomeOK && !got.Already {
		s.events[fmt.Sprintf("%T", p.cmd)]++
	}
	if t := s.oracle.View().TopicByUID(got.UID); p.client != nil && t != nil && t.State != metadata.TopicImporting {
		p.client.seen[t.UID] = t.MetaVersion
	}
}

// drive lets a broker propose the next step of a split that its root state knows.
func (s *sim) drive(b *broker) {
	ring := s.roots[b.root].Ring
	v := &ring.Vnodes[len(ring.Vnodes)-1]
	if v.Split == nil {
		return
	}
	o := Observation{Vnode: v, RingVersion: ring.Version, Source: s.read(b, v.Split.Source)}
	if len(s.network) > 0 { // the two reads are not atomic
		s.deliver(true)
	}
	o.Target = s.read(b, v.ID)
	o.Unready = func() string {
		for _, other := range s.brokers {
			if other.offline {
				continue
			}
			if s.roots[other.root].Ring.Vnode(v.ID) == nil {
				return "a broker that does not run the group"
			}
			s.read(other, v.ID) // the probe
		}
		return ""
	}
	step := must(Next(o))
	if step.Root != nil {
		s.network = append(s.network, proposal{root: step.Root})
	}
	for _, cmd := range step.Commands {
		s.network = append(s.network, proposal{vnode: step.Vnode, cmd: cmd})
	}
}

// operate starts or cancels a split, from a broker's possibly stale state.
func (s *sim) operate(b *broker) {
	ring := s.roots[b.root].Ring
	if v := ring.Splitting(); v != nil {
		if s.rng.IntN(3) == 0 {
			s.network = append(s.network, proposal{root: &root.CancelSplit{Target: v.ID}})
		}
		return
	}
	source, token := pick(s, ring.Vnodes), metadata.HashName(pick(s, s.names))
	if !source.Arc().Holds(token) || s.rng.IntN(2) == 0 {
		token = Midpoint(source.Arc())
	}
	s.network = append(s.network, proposal{root: &root.StartSplit{
		Source: source.ID, Target: ring.NextID(), Token: token, Founder: simBroker, Nonce: s.nonce(),
	}})
}

// restart replaces the machines by their snapshots, and initializes vnodes as a broker does.
func (s *sim) restart(b *broker) {
	st := s.roots[b.root]
	v := pick(s, st.Ring.Vnodes)
	g := s.group(v.ID)
	var vnodeImage, rootImage bytes.Buffer
	err := errors.Join(g.head().WriteSnapshot(&vnodeImage), s.root.Snapshot().Write(&rootImage))
	g.machine, s.root = metadata.New(storage.CurrentLevel), root.New(storage.CurrentLevel)
	if err := errors.Join(err, g.machine.Restore(&vnodeImage), s.root.Restore(&rootImage)); err != nil {
		s.t.Fatal(err)
	}
	if first := InitCommand(st, &v); first != nil && !s.read(b, v.ID).Initialized() {
		s.network = append(s.network, proposal{vnode: v.ID, cmd: first})
	}
}

func (s *sim) step() {
	b := pick(s, s.brokers)
	switch n := s.rng.IntN(100); {
	case n < 35 && len(s.network) > 0:
		s.deliver(true)
	case n < 55:
		name := pick(s, s.names)
		s.send(b, name, s.drawCommand(name))
	case n < 75:
		s.catchUp(b)
	case n < 87:
		s.drive(b)
	case n < 92:
		s.operate(b)
	case n < 94:
		s.restart(b)
	case n < 97:
		s.checkFreshReads(b)
	default:
		s.checkRecovery(b)
	}
	s.checkOwners()
	s.checkCache(b)
}

// finish ends the faults, and checks that the split completes and leaves nothing frozen.
func (s *sim) finish() {
	for round := 0; len(s.network) > 0 || s.ring().Splitting() != nil; round++ {
		if round == 200 {
			s.t.Fatalf("the split does not finish: %+v", s.ring().Splitting())
		}
		for _, b := range s.brokers {
			s.applyRoot(b, len(s.roots)-1)
		}
		if len(s.network) == 0 {
			s.drive(s.brokers[0])
		}
		for len(s.network) > 0 {
			s.deliver(false)
		}
	}
	b, whole := s.brokers[2], s.oracle.View()
	s.applyRoot(b, len(s.roots)-1)
	for _, v := range s.ring().Vnodes {
		view := s.read(b, v.ID)
		if view.Outgoing() != nil || !slices.Equal(view.Arcs(), v.Arcs) {
			s.t.Fatalf("vnode %d owns %v of %v, or has a frozen arc", v.ID, view.Arcs(), v.Arcs)
		}
		_, want := whole.Cut(&metadata.GiveArc{Target: v.ID, Arc: v.Arc(), RingVersion: view.RingVersion()})
		if !reflect.DeepEqual(must(view.Chunks()), must(want.Chunks())) {
			s.t.Fatalf("vnode %d differs from its part of the oracle", v.ID)
		}
	}
	for _, uid := range s.uids {
		got, gotErr := b.router.ActiveTopic(uid)
		if want, err := whole.ActiveTopic(uid); !sameTopic(got, want) || fmt.Sprint(gotErr) != fmt.Sprint(err) {
			s.t.Fatalf("topic %s is %+v (%v), and in the oracle %+v (%v)", uid, got, gotErr, want, err)
		}
	}
}

func sameTopic(a, b *metadata.Topic) bool {
	return a == b || (a != nil && b != nil && a.UID == b.UID && a.MetaVersion == b.MetaVersion && a.State == b.State)
}

// checkOwners checks that each name has one owner or is frozen, in the vnodes of the ring.
func (s *sim) checkOwners() {
	for _, name := range s.names {
		owners, frozen := 0, false
		for _, v := range s.ring().Vnodes {
			view := s.group(v.ID).head()
			if view.Owns(name) {
				owners++
			}
			part := view.Outgoing()
			frozen = frozen || (part != nil && part.Owns(name) && s.ring().Vnode(part.Vnode()) != nil)
			t, _ := s.oracle.View().Topic(name)
			if t != nil && t.Owners()[0].Open != nil && v.Arc().Holds(metadata.HashName(name)) &&
				!NeedsBroker(view, simBroker) {
				s.t.Fatalf("vnode %d releases a broker that holds a segment of %s", v.ID, name)
			}
		}
		if owners > 1 || (owners == 0 && !frozen) {
			s.t.Fatalf("%s has %d owners in ring %+v", name, owners, s.ring())
		}
	}
}

// checkCache checks that cached lookups never go back in time, and never invent a deletion.
func (s *sim) checkCache(b *broker) {
	whole := s.oracle.View()
	listed := map[storage.TopicUID]int{}
	for _, v := range s.roots[b.root].Ring.Vnodes {
		b.router.List(v.ID, (*metadata.View).Topics, func(_ *metadata.View, t *metadata.Topic) bool {
			listed[t.UID]++
			return true
		})
	}
	for _, uid := range s.uids {
		t, err := b.router.ActiveTopic(uid)
		_, truth := whole.ActiveTopic(uid)
		switch seen := b.seen[uid]; {
		case errors.Is(err, storage.ErrTopicNotFound):
			if !errors.Is(truth, storage.ErrTopicNotFound) {
				s.t.Fatalf("topic %s looks deleted", uid)
			}
			b.seen[uid] = math.MaxUint64
		case t == nil:
			if seen > 0 && !b.offline {
				s.t.Fatalf("topic %s has left the cache of an online broker", uid)
			}
		case t.MetaVersion < seen:
			s.t.Fatalf("topic %s is back at version %d after %d", uid, t.MetaVersion, seen)
		default:
			b.seen[uid] = t.MetaVersion
		}
		if n := listed[uid]; n > 1 || (n == 1 && t == nil) || (n == 0 && t != nil && !b.offline) {
			s.t.Fatalf("topic %s is listed %d times, and found as %+v", uid, n, t)
		}
	}
}

// checkFreshReads checks that linearizable reads are exact, or tell the caller to wait.
func (s *sim) checkFreshReads(b *broker) {
	whole := s.oracle.View()
	for _, name := range s.names {
		vnode, _ := b.router.Route(name)
		got, outcome := s.read(b, vnode).Topic(name)
		if want, _ := whole.Topic(name); outcome != metadata.OutcomeStaleRoute && !sameTopic(got, want) {
			s.t.Fatalf("vnode %d reads %s as %+v, and the oracle as %+v", vnode, name, got, want)
		}
	}
	var views []*metadata.View
	for _, v := range s.roots[b.root].Ring.Vnodes {
		if !v.IsPreparing() {
			views = append(views, s.read(b, v.ID))
		}
	}
	all, err := metadata.NewCatalog(views...)
	if err != nil {
		s.events["uncovered"]++
		return
	}
	if got, want := all.List("", "", 99, nil), slices.Collect(whole.Topics); !slices.EqualFunc(got, want, sameTopic) {
		s.t.Fatalf("the list has %d topics, and the oracle %d", len(got), len(want))
	}
}

// checkRecovery recovers all groups from a broker's stale replicas. Each topic that the broker had
// must end up in exactly one vnode, and an arc without an owner must be reported.
func (s *sim) checkRecovery(b *broker) {
	st := s.roots[b.root]
	var ids []uint32
	for _, v := range st.Ring.Vnodes {
		ids = append(ids, v.ID)
	}
	out := Recover(st, ids, func(vnode uint32) *metadata.View { return s.local(b, vnode) })
	if len(out.Refilled)+len(out.Missing) > 0 && !b.offline {
		s.t.Fatalf("an online broker lacks vnodes %v and %v", out.Refilled, out.Missing)
	}
	for _, name := range s.names {
		var owners []*metadata.View
		for _, id := range ids {
			if out.Vnodes[id].Owns(name) {
				owners = append(owners, out.Vnodes[id])
			}
		}
		if len(owners) > 1 || (len(owners) == 0 && len(out.Missing) == 0) {
			s.t.Fatalf("after a recovery %s has %d owners, and vnodes %v are missing", name, len(owners), out.Missing)
		}
		if before, _ := b.router.Cached(name); before != nil && len(owners) == 1 {
			had, _ := before.Topic(name)
			if has, _ := owners[0].Topic(name); !sameTopic(had, has) {
				s.t.Fatalf("a recovery changes %s from %+v to %+v", name, had, has)
			}
		}
	}
}

func TestSplitsMatchOneUncutMachine(t *testing.T) {
	inv.Covers(t, "INV-M3", "INV-M4", "INV-M9")
	seeds := uint64(120)
	if testing.Short() {
		seeds = 40
	}
	events := map[string]int{}
	for seed := range seeds {
		if !t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			s := newSim(t, seed, events)
			for range 800 {
				s.step()
			}
			s.finish()
		}) {
			return
		}
	}
	t.Log(events)
	for _, event := range []string{
		"*root.FinishSplit", "*root.CancelSplit", "stale route", "uncovered", "*metadata.ForgetTopic",
		"*metadata.SealSegment", "*metadata.ChangeGroups", "*metadata.FinishImport",
	} {
		if events[event] < int(seeds)/4 {
			t.Errorf("only %d times: %s", events[event], event)
		}
	}
}
