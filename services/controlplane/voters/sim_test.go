package voters

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// The simulation runs the real Plan, MayRemove and Number on a few groups; group 0 is root. A
// history moves between quiescent states. In between, operators take up to three actions, steps
// interleave freely, membership changes are lost or delayed, and at most one tolerable broker
// failure occurs. In each quiescent state, every group must have a quorum and all committed
// commands, no group may have two voters, and every decommission must be finished or report a
// blocker. Half of the histories have three zones. In those, the voters must span as many zones as
// the settled brokers do, and a move must never cost the tolerance of a zone failure.

const simGroups = 3

// simRule is a rule that the callers of Plan follow. Disabling any must fail the simulation.
type simRule int

const (
	allRules    simRule = iota
	anyAnswers          // probes do not verify the broker's identity
	mayLag              // probes do not require being caught up
	askNobody           // a broker that was taken out while it was away does not ask for its next number
	appliedOnly         // recover keeps what the survivor had applied, and not its whole log
)

func (r simRule) String() string {
	return [...]string{"all rules", "any answers", "may lag", "ask nobody", "applied only"}[r]
}

// broken is an invariant violation.
type broken string

type simBroker struct {
	id       storage.BrokerID
	address  int // the broker that was there first
	up, disk bool
	deaf     bool // its gossip is broken
	late     bool // it has been away for long
	settling bool // it has started since the last quiescent state
	zone     string
	numbers  [simGroups]uint32
	view     simView
}

func (b *simBroker) String() string { return fmt.Sprint(uint64(b.id) >> 20) }

// simView is a broker's possibly stale view of the root state.
type simView struct {
	brokers []Broker
	newest  storage.BrokerID
}

func (v simView) find(b storage.BrokerID) (Broker, bool) {
	i := slices.IndexFunc(v.brokers, func(o Broker) bool { return o.ID == b })
	if i < 0 {
		return Broker{}, false
	}
	return v.brokers[i], true
}

type simGroup struct {
	i            int
	m            Members
	leader       *Replica
	committed    int
	log, applied map[Replica]int
	waits        string
	passing      bool // between one voter and three
	delayed      *decision
}

type simWorld struct {
	r        *rand.Rand
	off      simRule
	trace    []string
	counts   map[string]int
	brokers  []*simBroker // by age
	root     simView
	groups   []*simGroup
	failed   *simBroker
	bearable []*simBroker
	loss     float64
	zones    int
}

// decision is a change that a leader has asked for.
type decision struct {
	Change
	version uint64
	small   bool // made while fewer brokers stayed than should vote
}

func newSimWorld(seed uint64, off simRule) *simWorld {
	w := &simWorld{r: rand.New(rand.NewPCG(seed, 7)), off: off, counts: map[string]int{}, zones: 1 + 2*int(seed%2)}
	b := w.join(-1)
	first := Replica{b.id, 0}
	for i := range simGroups {
		w.groups = append(w.groups, &simGroup{
			i: i, m: Members{Voters: []Replica{first}, Out: map[uint64]struct{}{}}, leader: &first,
			committed: 1, log: map[Replica]int{first: 1}, applied: map[Replica]int{first: 1}, passing: true,
		})
	}
	return w
}

func (w *simWorld) note(format string, args ...any) {
	w.trace = append(w.trace, fmt.Sprintf(format, args...))
}

func (w *simWorld) broker(id storage.BrokerID) *simBroker { return w.brokers[uint64(id)>>20-1] }

func (w *simWorld) look() simView {
	return simView{slices.Clone(w.root.brokers), w.brokers[len(w.brokers)-1].id}
}

// runs is whether a replica really runs.
func (w *simWorld) runs(g *simGroup, r Replica) bool {
	b := w.broker(r.Broker)
	return b.up && b.disk && b.numbers[g.i] == r.Number
}

// asked simulates a probe.
func (w *simWorld) asked(g *simGroup, r Replica) bool {
	b := w.broker(r.Broker)
	answers := w.runs(g, r)
	if w.off == anyAnswers {
		answers = slices.ContainsFunc(w.brokers, func(o *simBroker) bool {
			return o.address == b.address && o.up && o.disk
		})
	}
	_, joined := g.log[r]
	if !answers || !joined {
		return answers && slices.Contains(g.m.Voters, r)
	}
	if w.off != mayLag && w.runs(g, r) {
		g.log[r] = g.committed // it has read everything before it answers
	}
	return true
}

// lead is the group's leader. It has one only while a quorum of its voters run; the one with the
// longest log of them is elected.
func (w *simWorld) lead(g *simGroup) *Replica {
	var live []Replica
	for _, r := range g.m.Voters {
		if w.runs(g, r) {
			live = append(live, r)
		}
	}
	switch {
	case len(live) < quorum(len(g.m.Voters)):
		g.leader = nil
	case g.leader == nil || !slices.Contains(live, *g.leader):
		first := slices.MaxFunc(live, func(a, b Replica) int { return g.log[a] - g.log[b] })
		g.leader = &first
		if g.log[first] < g.committed {
			panic(broken(fmt.Sprintf("group %d has lost a committed command", g.i)))
		}
	}
	return g.leader
}

// commit replicates a command to a quorum that includes the leader. Only the leader applies it.
func (w *simWorld) commit(g *simGroup) {
	g.committed++
	var live []Replica
	for _, r := range g.m.Voters {
		if w.runs(g, r) && r != *g.leader {
			live = append(live, r)
		}
	}
	w.r.Shuffle(len(live), func(i, j int) { live[i], live[j] = live[j], live[i] })
	least := quorum(len(g.m.Voters)) - 1
	for _, r := range append(live[:least+w.r.IntN(len(live)-least+1)], *g.leader) {
		g.applied[r], g.log[r] = g.log[r], g.committed
	}
	g.applied[*g.leader] = g.committed
}

func (w *simWorld) sight(g *simGroup) Observation {
	leader := w.broker(g.leader.Broker)
	v := leader.view
	brokers := slices.Clone(v.brokers)
	for i, b := range brokers {
		// Its data moves eventually. It stays in root until it has left all other groups.
		brokers[i].Free = w.loss == 0 || w.r.IntN(2) == 0
		brokers[i].Settling = w.broker(b.ID).settling
		if g.i == 0 {
			brokers[i].Free = MayRemove(b.ID, w.members()[1:])
		}
	}
	return Observation{
		Leader: *g.leader, Brokers: brokers, SpreadBy: "zone", Key: uint64(g.i),
		Removed:   func(b storage.BrokerID) bool { _, there := v.find(b); return !there && b <= v.newest },
		IsRunning: func(r Replica) bool { return w.asked(g, r) },
		IsOverdue: func(b storage.BrokerID) bool { return b != leader.id && (leader.deaf || w.broker(b).late) },
	}
}

// step has the leader of a group make one change, which may get lost, or come late. False: there is
// none to make.
func (w *simWorld) step(g *simGroup) bool {
	if w.lead(g) == nil {
		return false
	}
	if d := g.delayed; d != nil && w.r.IntN(2) == 0 {
		g.delayed = nil
		if d.version == g.m.Version {
			w.counts["late changes"]++
			w.change(g, *d)
			return true
		}
	}
	ch, waits := Plan(g.m, w.sight(g))
	g.waits = waits
	if ch.Kind == None {
		return false
	}
	w.checkMove(g, ch)
	staying := 0
	for _, b := range w.broker(g.leader.Broker).view.brokers {
		if !b.Leaving {
			staying++
		}
	}
	d := decision{ch, g.m.Version, staying < Wanted}
	switch x := w.r.Float64(); {
	case x < w.loss:
	case x < 2*w.loss && ch.Kind != Transfer:
		g.delayed = &d
	default:
		w.change(g, d)
	}
	return true
}

func (w *simWorld) change(g *simGroup, ch decision) {
	if ch.Kind == Transfer {
		g.log[ch.Replica], g.applied[ch.Replica] = g.committed, g.committed
		g.leader = &ch.Replica
		return
	}
	if _, out := g.m.Out[ch.ID()]; out {
		return // Raft refuses it
	}
	w.commit(g) // a change is an entry of the log
	small := ch.small || len(g.m.Voters) == 1 || (len(g.m.Voters) < Wanted && g.passing)
	g.m.Version++
	g.m.Voters = slices.DeleteFunc(slices.Clone(g.m.Voters), func(r Replica) bool { return r == ch.Replica })
	g.m.Followers = slices.DeleteFunc(slices.Clone(g.m.Followers), func(r Replica) bool { return r == ch.Replica })
	switch ch.Kind {
	case Remove:
		g.m.Out[ch.ID()] = struct{}{}
	case Promote:
		g.m.Voters = append(g.m.Voters, ch.Replica)
	default:
		g.m.Followers = append(g.m.Followers, ch.Replica)
	}
	for _, r := range g.m.Voters { // they had all before it; and a change that is lost is made again, or by recover
		if w.off != mayLag && w.runs(g, r) {
			g.log[r] = g.committed
		}
	}
	g.passing = small && len(g.m.Voters) < Wanted
	if ch.Kind != Follow {
		w.counts["changes of voters"]++
		w.note("group %d: %s %s -> voters %s", g.i, ch.Kind, w.broker(ch.Broker), w.names(g.m.Voters))
	}
}

func (w *simWorld) names(rs []Replica) string {
	var out []string
	for _, r := range rs {
		out = append(out, w.broker(r.Broker).String())
	}
	slices.Sort(out)
	return strings.Join(out, " ")
}

func (w *simWorld) members() (out []Members) {
	for _, g := range w.groups {
		out = append(out, g.m)
	}
	return out
}

// keepRoot removes decommissioned brokers after reading all memberships.
func (w *simWorld) keepRoot() bool {
	if w.lead(w.groups[0]) == nil || slices.ContainsFunc(w.groups, func(g *simGroup) bool { return w.lead(g) == nil }) {
		return false
	}
	for i, b := range w.root.brokers {
		if b.Leaving && len(w.root.brokers) > 1 && MayRemove(b.ID, w.members()) {
			w.root.brokers = slices.Delete(slices.Clone(w.root.brokers), i, i+1)
			w.note("root removes %s", w.broker(b.ID))
			w.commit(w.groups[0])
			return true
		}
	}
	return false
}

// keepBroker runs one broker step: refresh the root state, replace removed replicas, catch up, and
// exit if removed.
func (w *simWorld) keepBroker(b *simBroker) (news bool) {
	if !b.up || !b.disk {
		return false
	}
	before := b.view
	b.view = w.look()
	news = before.newest != b.view.newest || !slices.EqualFunc(before.brokers, b.view.brokers, func(x, y Broker) bool {
		return x.ID == y.ID && x.Leaving == y.Leaving
	})
	if _, there := b.view.find(b.id); !there {
		b.up = false
		w.note("process ends: %s", b)
		return true
	}
	for _, g := range w.groups {
		r := Replica{b.id, b.numbers[g.i]}
		if n := g.m.Number(b.id, 0); n > r.Number && (w.off != askNobody || b != w.brokers[0]) {
			b.numbers[g.i], news = n, true
			r.Number = n
		}
		if _, has := g.log[r]; !has && slices.Contains(g.m.Followers, r) && w.lead(g) != nil {
			g.log[r], news = g.committed, true
		}
	}
	return news
}

func (w *simWorld) work() {
	for range w.r.IntN(31) {
		switch x := w.r.Float64(); {
		case x < .6:
			w.step(w.groups[w.r.IntN(simGroups)])
		case x < .9:
			w.keepBroker(w.brokers[w.r.IntN(len(w.brokers))])
		case x < .95:
			w.keepRoot()
		default:
			if g := w.groups[w.r.IntN(simGroups)]; w.lead(g) != nil {
				w.commit(g)
			}
		}
	}
}

func (w *simWorld) settle() {
	w.loss = 0
	for _, g := range w.groups {
		g.delayed = nil // later log entries supersede them
	}
	for range 300 {
		busy := w.keepRoot()
		for _, b := range w.brokers {
			busy = w.keepBroker(b) || busy
		}
		for _, g := range w.groups {
			busy = w.step(g) || busy
		}
		if !busy {
			return
		}
	}
	panic(broken("it never comes to rest"))
}

// Operator actions and failures.

func (w *simWorld) join(address int) *simBroker {
	b := &simBroker{id: storage.BrokerID(len(w.brokers)+1) << 20, address: address, up: true, disk: true}
	if address < 0 {
		b.address = len(w.brokers)
	}
	b.zone, b.settling = string(rune('a'+w.r.IntN(w.zones))), true
	w.brokers = append(w.brokers, b)
	w.root.brokers = append(slices.Clone(w.root.brokers), Broker{
		ID: b.id, Since: storage.Time(len(w.brokers)), Attributes: map[string]string{"zone": b.zone},
	})
	b.view = w.look()
	w.note("join %s in zone %s", b, b.zone)
	return b
}

func (w *simWorld) leave(some ...storage.BrokerID) {
	w.root.brokers = slices.Clone(w.root.brokers)
	for i, b := range w.root.brokers {
		if slices.Contains(some, b.ID) {
			w.root.brokers[i].Leaving = true
			w.note("decommission %s", w.broker(b.ID))
		}
	}
}

func (w *simWorld) start(b *simBroker) {
	b.up, b.late, b.settling = true, false, true
	w.note("start %s", b)
}

func (w *simWorld) order() {
	root := w.lead(w.groups[0]) != nil
	var staying []storage.BrokerID
	var down []*simBroker
	for _, b := range w.root.brokers {
		if !b.Leaving {
			staying = append(staying, b.ID)
		}
		if o := w.broker(b.ID); !o.up && o.disk {
			down = append(down, o)
		}
	}
	switch x := w.r.Float64(); {
	case x < .3 && root && len(w.root.brokers) < 7:
		w.join(-1)
	case x < .65 && root && len(staying) > 1:
		w.r.Shuffle(len(staying), func(i, j int) { staying[i], staying[j] = staying[j], staying[i] })
		w.leave(staying[:[]int{1, 1, len(staying) - 1}[w.r.IntN(3)]]...)
	case x < .75 && root && len(w.root.brokers) < 5:
		for range staying {
			w.join(-1)
		}
		w.leave(staying...)
	case x < .95 && len(down) > 0:
		w.start(down[w.r.IntN(len(down))])
	case x > .95:
		b := w.broker(w.root.brokers[w.r.IntN(len(w.root.brokers))].ID)
		b.deaf = !b.deaf
		w.note("gossip of %s: broken %v", b, b.deaf)
	}
}

func (w *simWorld) fail() {
	able := slices.DeleteFunc(slices.Clone(w.bearable), func(b *simBroker) bool { return !b.up })
	if len(able) == 0 || w.failed != nil {
		return
	}
	b := able[w.r.IntN(len(able))]
	w.failed = b
	b.up, b.disk = false, w.r.IntN(2) == 0
	if b.disk {
		w.note("stop %s", b)
		return
	}
	w.note("lose the disk of %s", b)
	if w.r.Float64() < .6 && w.lead(w.groups[0]) != nil {
		w.join(b.address)
	}
}

// recover is `malachi cluster recover` on a survivor: it becomes the only voter of the groups that
// have no quorum.
func (w *simWorld) recover(id storage.BrokerID) {
	w.counts["recovered"]++
	w.note("recover on %s", w.broker(id))
	for _, g := range w.groups {
		i := slices.IndexFunc(g.m.Voters, func(r Replica) bool { return r.Broker == id })
		if i < 0 || w.lead(g) != nil {
			continue
		}
		r := g.m.Voters[i]
		for _, o := range g.m.Voters {
			if o != r {
				g.m.Out[o.ID()] = struct{}{}
			}
		}
		g.m.Voters, g.leader = []Replica{r}, nil
		if w.off == appliedOnly {
			g.log[r] = g.applied[r]
		}
	}
}

// afterFailure handles the latest failure. It returns false if the only voter lost its disk, which
// ends the history.
func (w *simWorld) afterFailure() bool {
	f := w.failed
	if f == nil {
		return true
	}
	short := false
	for _, g := range w.groups {
		others := slices.DeleteFunc(slices.Clone(g.m.Voters), func(r Replica) bool { return r.Broker == f.id })
		if w.lead(g) != nil || len(others) == len(g.m.Voters) {
			continue
		}
		short = true
		if len(others) > 1 || !g.passing {
			panic(broken(fmt.Sprintf("group %d does not bear the failure of %s: voters %s",
				g.i, f, w.names(g.m.Voters))))
		}
		w.counts[fmt.Sprintf("failure of one of %d voters", len(others)+1)]++
		switch {
		case !f.disk && len(others) == 0:
			return false
		case !f.disk:
			w.recover(others[0].Broker)
		}
	}
	if f.disk && (short || w.r.Float64() < .7) {
		w.start(f)
	}
	w.settle()
	return true
}

func (w *simWorld) rest() bool {
	w.settle()
	if !w.afterFailure() {
		return false
	}
	for _, b := range w.brokers {
		b.settling = false
	}
	w.settle()
	var away []*simBroker
	leaving, waits := false, false
	for _, b := range w.root.brokers {
		leaving = leaving || b.Leaving
		if o := w.broker(b.ID); !b.Leaving && !o.up {
			away = append(away, o)
		}
	}
	for _, g := range w.groups {
		w.check(g)
		waits = waits || g.waits != ""
	}
	if leaving && (len(away) == 0 || !waits) {
		panic(broken("a decommission never ends"))
	}
	w.failed, w.bearable = nil, nil
	for _, b := range w.root.brokers {
		if !slices.ContainsFunc(w.groups, func(g *simGroup) bool { return !w.bears(g, b.ID) }) {
			w.bearable = append(w.bearable, w.broker(b.ID))
		}
	}
	if len(w.root.brokers) > 1 && len(away) == 0 && len(w.bearable) == 0 {
		panic(broken("no broker may fail"))
	}
	for _, b := range away {
		b.late = w.r.Float64() < .6
	}
	w.counts["rests"]++
	w.note("- rest")
	return true
}

// check verifies a group's invariants in a quiescent state.
func (w *simWorld) check(g *simGroup) {
	if w.lead(g) == nil {
		panic(broken(fmt.Sprintf("group %d has lost its quorum for good: voters %s", g.i, w.names(g.m.Voters))))
	}
	if len(g.m.Voters) == 2 {
		panic(broken(fmt.Sprintf("group %d rests at two voters", g.i)))
	}
	if len(g.m.Voters) > Wanted && g.waits == "" {
		panic(broken(fmt.Sprintf("group %d rests at %d voters", g.i, len(g.m.Voters))))
	}
	w.checkSpread(g)
	for _, b := range w.root.brokers {
		o := w.broker(b.ID)
		if r, there := g.m.Find(b.ID); o.up && !b.Leaving && (!there || r.Number != o.numbers[g.i]) {
			panic(broken(fmt.Sprintf("%s never comes back to group %d", o, g.i)))
		}
	}
}

// checkSpread requires running voters to span as many zones as the running brokers.
func (w *simWorld) checkSpread(g *simGroup) {
	have, possible := map[string]bool{}, map[string]bool{}
	for _, r := range g.m.Voters {
		if !w.runs(g, r) || g.waits != "" || len(g.m.Voters) == 1 {
			return
		}
		have[w.broker(r.Broker).zone] = true
	}
	for _, b := range w.root.brokers {
		if o := w.broker(b.ID); o.up && !b.Leaving {
			possible[o.zone] = true
		}
	}
	if len(have) < len(possible) {
		panic(broken(fmt.Sprintf("group %d has voters in %d of %d zones: %s",
			g.i, len(have), len(possible), w.names(g.m.Voters))))
	}
}

// checkMove verifies a promotion that no leaving or retired voter requires.
func (w *simWorld) checkMove(g *simGroup, ch Change) {
	view := w.broker(g.leader.Broker).view
	if ch.Kind != Promote || len(g.m.Voters) != Wanted || slices.ContainsFunc(g.m.Voters, func(r Replica) bool {
		b, known := view.find(r.Broker)
		return !known || b.Leaving
	}) {
		return
	}
	w.counts["moves"]++
	if w.broker(ch.Broker).settling {
		panic(broken(fmt.Sprintf("group %d moves a vote to a broker that has just started", g.i)))
	}
	for _, zone := range []string{"a", "b", "c"} {
		others := 0
		for _, r := range g.m.Voters {
			if w.runs(g, r) && w.broker(r.Broker).zone != zone {
				others++
			}
		}
		if others >= quorum(Wanted) && w.broker(ch.Broker).zone == zone && others < quorum(Wanted+1) {
			panic(broken(fmt.Sprintf("a move makes group %d depend on zone %s", g.i, zone)))
		}
	}
}

func (w *simWorld) bears(g *simGroup, without storage.BrokerID) bool {
	n := 0
	for _, r := range g.m.Voters {
		if w.runs(g, r) && r.Broker != without {
			n++
		}
	}
	return n >= quorum(len(g.m.Voters))
}

// play runs a random or scripted history and returns any violation.
func play(seed uint64, off simRule, script func(*simWorld) bool) (w *simWorld, what broken) {
	w = newSimWorld(seed, off)
	defer func() {
		if r := recover(); r != nil {
			b, ok := r.(broken)
			if !ok {
				panic(r)
			}
			what = b
		}
	}()
	if script != nil {
		for script(w) && w.rest() {
		}
		return w, ""
	}
	for range 2 + w.r.IntN(7) {
		w.loss = .12
		for range 1 + w.r.IntN(3) {
			w.order()
			w.work()
			if w.r.Float64() < .4 {
				w.fail()
				w.work()
			}
		}
		if !w.rest() {
			break
		}
	}
	return w, ""
}

var (
	simHistories = flag.Uint64("sim.histories", 4000, "histories to play")
	simSeed      = flag.Uint64("sim.seed", 0, "first seed")
)

// Brokers join, leave, stop and lose their disks in any order.
func TestMembershipHistoriesKeepInvariants(t *testing.T) {
	inv.Covers(t, "INV-M6", "INV-M13", "INV-M14", "INV-Z1")
	total := map[string]int{}
	histories := *simHistories
	if testing.Short() {
		histories /= 5
	}
	for seed := *simSeed; seed < *simSeed+histories; seed++ {
		w, what := play(seed, allRules, nil)
		if what != "" {
			t.Fatalf("history %d: %s\n  %s", seed, what, strings.Join(w.trace, "\n  "))
		}
		for k, n := range w.counts {
			total[k] += n
		}
	}
	t.Log(total)
	for _, k := range []string{
		"rests", "changes of voters", "late changes", "moves", "recovered", "failure of one of 1 voters",
		"failure of one of 2 voters",
	} {
		if total[k] == 0 && histories >= 4000 {
			t.Errorf("no history had %s", k)
		}
	}
}

func TestSimulationFailsWithoutEachRule(t *testing.T) {
	inv.Covers(t, "INV-H1")
	for off := anyAnswers; off <= appliedOnly; off++ {
		t.Run(off.String(), func(t *testing.T) {
			for seed := range uint64(60_000) {
				if _, what := play(seed, off, nil); what != "" {
					t.Logf("history %d: %s", seed, what)
					return
				}
			}
			t.Error("nothing broke")
		})
	}
}
