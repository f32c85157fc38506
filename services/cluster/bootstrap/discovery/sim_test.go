package discovery

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/storage"
)

// The simulation runs the real Decide and ResponseOf on up to five brokers. Requests and responses
// are delayed or lost, and processes crash at any point. Only the cluster ID is durable. Disks are
// also wiped in configurations that query every broker. The invariant is that the disks never hold
// two clusters.

const simMax = 4

// Stages of a query.
const (
	idle      = iota
	asked     // request in flight
	answering // response in flight
	answered
)

// question is a query from one broker to another.
type question struct {
	stage uint8
	// The response.
	cluster uint8
	broker  uint8
	flags   uint8 // 1 wants, 2 joining, 4 has its list
}

// simBroker is a broker's disk and process.
type simBroker struct {
	disk  uint8 // its cluster; 0 none
	id    uint8 // changes with a wipe
	down  bool
	order bool // an operator requested a single-broker bootstrap; lasts one round
	asks  [simMax]question
	// State kept from a repeated round, and the brokers listed in the bucket, as bitmasks.
	again bool
	seen  [simMax]uint8
	known uint8
	// The pending join request.
	joinTo, joinFor, joinStage uint8
}

// world is comparable, so that each state is visited once.
type world struct {
	brokers                [simMax]simBroker
	clusters               uint8 // ever bootstrapped
	recorded               uint8 // bitmask of the members listed in the bucket
	crashes, wipes, orders uint8 // remaining budget
}

// setting is the fixed configuration of a run.
type setting struct {
	n int
	// lists holds each broker's founders list. A broker without one uses all others as seeds.
	lists [simMax][]int
	// alone marks brokers configured for a single-broker bootstrap.
	alone [simMax]bool
	// seeds, if not nil, are the seeds by broker instead.
	seeds *[simMax][]int
	// bucket: all of them are configured with one.
	bucket bool
	// gone means that the last broker never starts, and bootstrap commands exclude it.
	gone bool
	// members start in cluster 1.
	members []int
	// Injected bugs that the simulation must detect.
	lateAnswers bool
}

func simAddress(i int) string { return fmt.Sprintf("10.0.0.%d:4042", i+1) }

func (s *setting) list(i int) (out []string) {
	for _, j := range s.lists[i] {
		out = append(out, simAddress(j))
	}
	return out
}

func simCluster(c uint8) (id storage.ClusterID) {
	id[0] = c
	return id
}

func (s *setting) standing(w *world, i int) LocalState {
	b := &w.brokers[i]
	return LocalState{
		Broker: storage.BrokerID(b.id), Address: simAddress(i), Cluster: simCluster(b.disk),
		Joining: b.joinStage != idle,
		Intent:  Intent{List: s.list(i), Alone: b.order || s.alone[i], IgnoreUnreachable: b.order && s.gone},
	}
}

// living returns the number of brokers that can start.
func (s *setting) living() int {
	if s.gone {
		return s.n - 1
	}
	return s.n
}

// configured reports whether i's configuration names j.
func (s *setting) configured(i, j int) bool {
	switch {
	case len(s.lists[i]) > 0:
		return slices.Contains(s.lists[i], j)
	case s.seeds != nil:
		return slices.Contains(s.seeds[i], j)
	}
	return true
}

// whom returns the brokers that i asks.
func (s *setting) whom(w *world, i int) (out []int) {
	for j := range s.n {
		if j != i && (s.configured(i, j) || w.brokers[i].known&(1<<j) != 0) {
			out = append(out, j)
		}
	}
	return out
}

// event is one thing that happened.
type event struct {
	i    int
	what string
	j    int
}

func (e event) String() string { return fmt.Sprintf("%d %s %d", e.i, e.what, e.j) }

// next calls do with each successor state.
func (s *setting) next(w world, do func(event, world)) {
	for i := range s.n {
		b := &w.brokers[i]
		if s.gone && i == s.n-1 {
			continue
		}
		if b.down {
			v := w
			v.brokers[i].down = false
			do(event{i: i, what: "starts"}, v)
			if w.wipes > 0 {
				v := w
				v.wipes--
				v.brokers[i] = simBroker{down: true, id: b.id + simMax}
				do(event{i: i, what: "is wiped"}, v)
			}
			continue
		}
		if w.crashes > 0 {
			v := w
			v.crashes--
			v.brokers[i] = simBroker{down: true, id: b.id, disk: b.disk}
			do(event{i: i, what: "stops"}, v)
		}
		if b.disk == 0 {
			s.nextOfSeeker(w, i, do)
		}
	}
}

// nextOfSeeker enumerates the transitions of a running broker that has no cluster.
func (s *setting) nextOfSeeker(w world, i int, do func(event, world)) {
	b := w.brokers[i]
	if b.joinStage != idle {
		s.nextOfJoin(w, i, do)
		return
	}
	fresh, heard := true, true
	for _, j := range s.whom(&w, i) {
		q := b.asks[j]
		fresh, heard = fresh && q.stage == idle, heard && (q.stage == answered || j == s.n-1)
		switch {
		case q.stage == asked && !w.brokers[j].down:
			v := w
			v.brokers[i].asks[j] = s.answer(&w, j)
			do(event{j, "answers", i}, v)
		case q.stage == answering:
			v := w
			v.brokers[i].asks[j].stage = answered
			do(event{i, "hears", j}, v)
		}
	}
	if fresh && !b.again && len(s.whom(&w, i)) > 0 {
		v := w
		s.begin(&v, i)
		do(event{i: i, what: "asks"}, v)
		if w.orders > 0 {
			v := w
			v.orders--
			v.brokers[i].order = true
			s.begin(&v, i)
			do(event{i: i, what: "asks, told to found"}, v)
		}
		return
	}
	if heard || !s.gone || !b.order {
		do(s.decide(w, i))
	}
}

func (s *setting) begin(w *world, i int) {
	for _, j := range s.whom(w, i) {
		if !s.lateAnswers || w.brokers[i].asks[j].stage < answering {
			w.brokers[i].asks[j] = question{stage: asked}
		}
	}
}

// answer returns j's current response.
func (s *setting) answer(w *world, j int) question {
	a := ResponseOf("", s.standing(w, j))
	q := question{stage: answering, cluster: a.Cluster[0], broker: uint8(a.Broker)}
	for bit, on := range []bool{a.Wants, a.Joining, len(a.List) > 0} {
		if on {
			q.flags |= 1 << bit
		}
	}
	return q
}

// answers returns the responses of i's current round.
func (s *setting) answers(w *world, i int) (answers []Response) {
	if len(s.lists[i]) > 0 {
		answers = append(answers, ResponseOf(simAddress(i), s.standing(w, i)))
	}
	for _, j := range s.whom(w, i) {
		a := Response{Asked: simAddress(j)}
		if q := w.brokers[i].asks[j]; q.stage == answered {
			a.Reached, a.Address, a.Broker, a.Cluster = true, simAddress(j), storage.BrokerID(q.broker),
				simCluster(q.cluster)
			a.Wants, a.Joining = q.flags&1 != 0, q.flags&2 != 0
			if q.flags&4 != 0 {
				a.List = s.list(j)
			}
		}
		if !s.configured(i, j) {
			a.Of = simCluster(1)
		}
		answers = append(answers, a)
	}
	return answers
}

// before returns the relevant responses of i's previous round.
func (s *setting) before(w *world, i int) []Response {
	b := &w.brokers[i]
	if !b.again {
		return nil
	}
	answers := []Response{{Asked: simAddress(i), Reached: true, Broker: storage.BrokerID(b.id)}}
	for j, id := range b.seen[:s.n] {
		if j != i {
			answers = append(answers, Response{Asked: simAddress(j), Reached: id > 0, Broker: storage.BrokerID(id)})
		}
	}
	return answers
}

// decide ends i's round and applies the decision.
func (s *setting) decide(w world, i int) (event, world) {
	b := &w.brokers[i]
	answers := s.answers(&w, i)
	v := Decide(s.standing(&w, i), s.before(&w, i), answers)
	b.again, b.seen = false, [simMax]uint8{}
	if v.Do == Confirm {
		for _, a := range answers {
			for j := range s.n {
				if j != i && simAddress(j) == a.Asked {
					b.seen[j] = uint8(a.Broker)
				}
			}
		}
		b.again = true
		if s.bucket {
			b.known |= w.recorded
		}
		if !s.lateAnswers {
			b.asks = [simMax]question{}
		}
		s.begin(&w, i)
		return event{i: i, what: "asks again"}, w
	}
	b.order = false
	if !s.lateAnswers {
		b.asks = [simMax]question{}
	}
	switch v.Do {
	case Bootstrap:
		w.clusters++
		s.belong(&w, i, w.clusters)
		return event{i, "founds cluster", int(w.clusters)}, w
	case Join:
		j := slices.IndexFunc(s.whom(&w, i), func(j int) bool { return simAddress(j) == v.At[0] })
		b.joinTo, b.joinFor, b.joinStage = uint8(s.whom(&w, i)[j]), v.Cluster[0], asked
		return event{i, "wants to join at", int(b.joinTo)}, w
	}
	return event{i: i, what: "waits: " + v.Why}, w
}

// belong stores the cluster on i's disk and lists i in the bucket.
func (s *setting) belong(w *world, i int, cluster uint8) {
	b := &w.brokers[i]
	*b = simBroker{disk: cluster, id: b.id}
	s.record(w, i)
}

// record lists i in the bucket, which must happen at admission.
func (s *setting) record(w *world, i int) {
	if s.bucket {
		w.recorded |= 1 << i
	}
}

// nextOfJoin advances or drops i's join request.
func (s *setting) nextOfJoin(w world, i int, do func(event, world)) {
	b := w.brokers[i]
	over := func(v world, what string) {
		v.brokers[i].joinTo, v.brokers[i].joinFor, v.brokers[i].joinStage = 0, 0, idle
		do(event{i: i, what: what}, v)
	}
	over(w, "gives its call up")
	if j := int(b.joinTo); b.joinStage == asked && !w.brokers[j].down {
		if w.brokers[j].disk == b.joinFor { // otherwise the request is rejected
			v := w
			v.brokers[i].joinStage = answering
			s.record(&v, i)
			do(event{j, "admits", i}, v)
		}
	} else if b.joinStage == answering {
		v := w
		s.belong(&v, i, b.joinFor)
		over(v, "is told that it is admitted")
	}
}

// founded returns how many clusters are on disks.
func (w *world) founded() (n int) {
	var seen [16]bool
	for _, b := range w.brokers {
		if b.disk != 0 && !seen[b.disk] {
			seen[b.disk] = true
			n++
		}
	}
	return n
}

func (s *setting) start(crashes, wipes, orders uint8) (w world) {
	for i := range s.n {
		w.brokers[i].id = uint8(i + 1)
	}
	if s.gone {
		w.brokers[s.n-1] = simBroker{down: true}
	}
	for _, i := range s.members {
		w.clusters = 1
		s.belong(&w, i, 1)
	}
	w.crashes, w.wipes, w.orders = crashes, wipes, orders
	return w
}

// explore visits reachable states up to a limit, and returns the first trace that leads to two
// clusters.
func (s *setting) explore(from world, limit int) (states int, whole bool, clusters map[string]int, bad string) {
	type step struct {
		before world
		what   event
	}
	seen := map[world]step{from: {}}
	clusters = map[string]int{}
	queue := []world{from}
	for len(queue) > 0 {
		w := queue[len(queue)-1]
		queue = queue[:len(queue)-1]
		members := 0
		for _, b := range w.brokers[:s.n] {
			if b.disk != 0 {
				members++
			}
		}
		clusters[fmt.Sprint(members, " members")]++
		if w.clusters > 1 {
			clusters["founded again"]++
		}
		if w.founded() > 1 {
			var way string
			for at := w; at != from; at = seen[at].before {
				way = seen[at].what.String() + "\n" + way
			}
			return len(seen), false, clusters, way
		}
		s.next(w, func(what event, v world) {
			if _, ok := seen[v]; !ok && len(seen) < limit {
				seen[v] = step{w, what}
				queue = append(queue, v)
			}
		})
	}
	return len(seen), len(seen) < limit, clusters, ""
}

func every2() []int { return []int{0, 1} }

var interleavings = []struct {
	name                   string
	set                    setting
	crashes, wipes, orders uint8
	whole                  bool
}{
	{"a list of two", setting{n: 2, lists: [simMax][]int{every2(), every2()}}, 3, 1, 0, true},
	{"a list of three", setting{n: 3, lists: [simMax][]int{{0, 1, 2}, {0, 1, 2}, {0, 1, 2}}}, 2, 1, 0, true},
	{"lists that differ", setting{n: 3, lists: [simMax][]int{{0, 1}, {1, 2}, {1, 2}}}, 2, 0, 0, true},
	{"two told to found", setting{n: 2}, 2, 1, 3, true},
	{"three, two told to found", setting{n: 3}, 1, 0, 2, true},
	{"a list, and one told to found", setting{n: 3, lists: [simMax][]int{every2(), every2()}}, 2, 0, 2, true},
	{"one founds alone, disks are lost", setting{n: 2, alone: [simMax]bool{true}}, 4, 4, 1, true},
	{
		"the founder's disk was lost, and others are lost while it asks",
		setting{n: 3, alone: [simMax]bool{true}, members: []int{2}}, 2, 2, 0, false,
	},
	{
		"two may found alone, and one is of a cluster",
		setting{n: 3, alone: [simMax]bool{true, true}, members: []int{1}}, 1, 1, 0, true,
	},
	{"two found alone", setting{n: 2, alone: [simMax]bool{true, true}}, 3, 3, 1, true},
	{"a list that is told to go on", setting{n: 2, lists: [simMax][]int{every2(), every2()}}, 3, 3, 3, true},
	{
		"a list of which one is gone", setting{n: 3, lists: [simMax][]int{{0, 1, 2}, {0, 1, 2}, {0, 1, 2}}, gone: true},
		2, 2, 2, true,
	},
	{
		"only the bucket knows",
		setting{n: 2, alone: [simMax]bool{true}, seeds: &[simMax][]int{nil, {0}}, bucket: true}, 4, 4, 0, true,
	},
	{
		"only the bucket knows of three",
		setting{n: 3, alone: [simMax]bool{true}, seeds: &[simMax][]int{nil, {0}, {0}}, bucket: true}, 2, 2, 0, true,
	},
}

// Explores every interleaving of requests, responses, stops, restarts and wipes in small
// configurations.
func TestNeverTwoClusters(t *testing.T) {
	inv.Covers(t, "INV-M11")
	limit := 400_000
	if testing.Short() {
		limit = 5_000
	}
	for _, c := range interleavings {
		t.Run(c.name, func(t *testing.T) {
			states, whole, clusters, bad := c.set.explore(c.set.start(c.crashes, c.wipes, c.orders), limit)
			if bad != "" {
				t.Fatalf("two clusters:\n%s", bad)
			}
			if c.whole && !whole && !testing.Short() {
				t.Errorf("not all states were met: %d", states)
			}
			if c.set.alone[1] { // each waits for the other, until a person decides
				if c.set.members == nil && clusters["0 members"] != states {
					t.Errorf("one of two identically configured brokers bootstrapped: %v", clusters)
				}
			} else if all := c.set.living(); (whole && clusters[fmt.Sprint(all, " members")] == 0) ||
				(whole && c.wipes > 0 && clusters["founded again"] == 0) {
				t.Errorf("the brokers never came together, or a wiped one never founded again: %v", clusters)
			}
			t.Logf("%d states (all: %v): %v", states, whole, clusters)
		})
	}
}

// Runs long random schedules in larger configurations.
func TestNeverTwoClustersAtRandom(t *testing.T) {
	inv.Covers(t, "INV-M11")
	seed := testseed.For(t)
	r := rand.New(rand.NewPCG(seed, 1))
	came := map[string]int{}
	walks := 3_000
	if testing.Short() {
		walks = 300
	}
	for range walks {
		s := randomSetting(r)
		wipes := uint8(r.IntN(4))
		if !s.whole() {
			wipes = 0
		}
		way, w := s.walk(r, s.start(uint8(r.IntN(5)), wipes, uint8(r.IntN(4))), 200)
		if w.founded() > 1 {
			t.Fatalf("two clusters of %+v: %v", s, way)
		}
		switch {
		case w.founded() == 0:
			came["none"]++
		case w.clusters > 1:
			came["founded again after a wipe"]++
		default:
			came["one"]++
		}
	}
	if came["one"] < walks/10 || came["none"] < walks/10 {
		t.Errorf("the walks come to the same end: %v", came)
	}
	t.Log(came)
}

func randomSetting(r *rand.Rand) setting {
	s := setting{n: 2 + r.IntN(simMax-1)}
	whole := make([]int, s.n)
	for i := range whole {
		whole[i] = i
	}
	switch r.IntN(6) {
	case 0: // single-broker bootstrap commands
	case 4:
		s.alone[r.IntN(s.n)] = true
	case 5: // the first broker bootstraps with a bucket, and is the others' seed
		s.alone[0], s.bucket, s.seeds = true, true, &[simMax][]int{nil, {0}, {0}, {0}}
	case 1: // a list of some, the others only join
		k := 1 + r.IntN(s.n)
		for i := range k {
			s.lists[i] = whole[:k]
		}
	case 2: // a wrong list somewhere
		for i := range s.n {
			s.lists[i] = whole
		}
		k := r.IntN(s.n)
		s.lists[k] = []int{k}
		if s.n > 2 {
			s.lists[k] = slices.DeleteFunc(slices.Clone(whole), func(j int) bool { return j == (k+1)%s.n })
		} else {
			s.lists[k] = whole
		}
	default:
		for i := range s.n {
			s.lists[i] = whole
		}
	}
	return s
}

// whole reports whether a bootstrap queries every broker.
func (s *setting) whole() bool {
	return slices.Contains(s.alone[:], true) ||
		!slices.ContainsFunc(s.lists[:s.n], func(l []int) bool { return len(l) != s.n })
}

func (s *setting) walk(r *rand.Rand, w world, steps int) (events []event, _ world) {
	for range steps {
		type option struct {
			what event
			w    world
		}
		var options []option
		s.next(w, func(what event, v world) { options = append(options, option{what, v}) })
		if len(options) == 0 {
			break
		}
		o := options[r.IntN(len(options))]
		events = append(events, o.what)
		if w = o.w; w.founded() > 1 {
			break
		}
	}
	return events, w
}

// Counting responses from an earlier round must produce two clusters.
func TestExplorationDetectsStaleResponseBug(t *testing.T) {
	if testing.Short() {
		t.Skip("exhaustive search; make test ALL=1 runs it")
	}
	if testing.Short() {
		t.Skip("one goroutine, and millions of states")
	}
	s := setting{n: 3, lateAnswers: true, lists: [simMax][]int{{0, 1, 2}, {0, 1, 2}, {0, 1, 2}}}
	if _, _, _, bad := s.explore(s.start(2, 2, 0), 3_000_000); bad == "" {
		t.Fatal("answers of an earlier round were taken, and nothing was found")
	}
}
