package membership_test

import (
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/consumer"
	. "github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const second storage.Time = 1e9

// world runs clients of both protocols and two coordinators on the real metadata state machine.
// Requests are delayed and lost, clients and coordinators restart, topics and grants change, and
// commands fail, repeat or lose their results.
type world struct {
	t            *testing.T
	rng          *rand.Rand
	now          storage.Time
	faulty       bool
	splitBrain   bool
	assignor     string
	machine      *metadata.Machine
	coordinators [2]*Group
	topics       map[string]consumer.Topic
	clients      []*client
	network      []func()
	ids          int
	unanswered   int
	raftBytes    int
	// tenures counts for each partition how often its reader has changed.
	tenures map[place]int
	readers map[place]*client // the last of each
}

func newWorld(t *testing.T, seed uint64, partitions map[string]int32) *world {
	w := &world{
		t: t, rng: rand.New(rand.NewPCG(seed, 848)), machine: metadata.New(storage.CurrentLevel),
		coordinators: [2]*Group{Load(Record{}, 0), Load(Record{}, 0)}, topics: map[string]consumer.Topic{},
		tenures: map[place]int{}, readers: map[place]*client{},
	}
	w.apply(&metadata.InitVnode{
		Cluster: storage.ClusterID{1}, RingVersion: 1, Arcs: []metadata.Arc{{Last: math.MaxUint64}},
	})
	for _, name := range slices.Sorted(maps.Keys(partitions)) {
		w.createTopic(name, partitions[name])
	}
	return w
}

func (w *world) createTopic(name string, partitions int32) {
	t := consumer.Topic{Name: name, Partitions: partitions}
	copy(t.UID[:], w.newID())
	w.topics[name] = t
}

func (w *world) findTopic(name string) (consumer.Topic, bool) {
	t, exists := w.topics[name]
	return t, exists
}

func (w *world) resolve(c *client, names []string) consumer.Subscription {
	s := consumer.Subscription{Selector: consumer.NewSelector(names)}
	for _, name := range s.Names {
		if t, exists := w.topics[name]; exists && name != c.denied {
			s.Topics = append(s.Topics, t)
		}
	}
	return s
}

func (w *world) fails(oneIn int) bool { return w.faulty && w.rng.IntN(oneIn) == 0 }
func (w *world) stored() Record       { return w.machine.View().KafkaGroup("g") }

func (w *world) apply(cmd metadata.Command) bool {
	entry, err := metadata.Encode(cmd)
	if err != nil {
		w.t.Fatal(err)
	}
	w.raftBytes += len(entry)
	r, err := w.machine.Apply(entry)
	if err != nil || r.Outcome == metadata.OutcomeInvalid {
		w.t.Fatalf("%+v: got %+v, %v; want a valid command", cmd, r, err)
	}
	return r.Outcome == metadata.OutcomeOK
}

func (w *world) store(expect uint64, r classic.Record, change *consumer.Change) (uint64, error) {
	r.Stamp = w.rng.Uint64() | 1
	cmd := &metadata.PutKafkaGroup{Name: "g", Expect: expect, Record: r, Table: change}
	if w.fails(40) {
		return 0, classic.ErrFull
	}
	if w.splitBrain && w.fails(4) {
		w.network = append(w.network, func() { w.apply(cmd) })
	}
	if w.fails(30) || !w.apply(cmd) || w.fails(30) {
		return 0, classic.ErrClosed
	}
	return r.Stamp, nil
}

func (w *world) restart(i int) {
	w.coordinators[i].Close()
	w.coordinators[i] = Load(w.stored(), w.now)
}

// flush reports whether the coordinator may act on its last step.
func (w *world) flush(i int) bool {
	err := w.coordinators[i].Flush(w.store, w.now)
	if !w.coordinators[i].IsUsable() {
		w.restart(i)
	}
	return err == nil
}

// isMember reports whether the stored group has the client. One that it has removed reads on until
// it learns that, but cannot commit.
func (w *world) isMember(c *client) bool {
	r := w.stored()
	if r.Table != nil {
		return r.Table.HasMember(c.ID, "")
	}
	return slices.ContainsFunc(r.Members, func(m classic.Member) bool { return m.ID == c.ID })
}

func (w *world) startReading(c *client, at place) {
	if !w.isMember(c) { // a former coordinator has answered it
		c.reading[at] = -1
		return
	}
	if w.readers[at] != c || c.kind == modern {
		w.tenures[at]++
	}
	c.reading[at], w.readers[at] = w.tenures[at], c
}

func (w *world) checkOwners() {
	// Two classic coordinators can each complete a step of one rebalance without a write.
	if w.splitBrain && w.stored().Table == nil {
		return
	}
	owners := map[place]*client{}
	for _, c := range w.clients {
		if len(c.reading) == 0 || !w.isMember(c) {
			continue
		}
		for at := range c.reading {
			if other := owners[at]; other != nil {
				w.t.Fatalf("at %d ms, %+v and %+v both read %v", w.now/1e6, other.Caller, c.Caller, at)
			}
			owners[at] = c
		}
	}
}

// commit sends a commit that can be delayed for long. It must fail if a partition has changed
// hands.
func (w *world) commit(c *client) {
	who, tenures := c.Caller, maps.Clone(c.reading)
	partitions := func(yield func(string, int32) bool) {
		for at := range tenures {
			if !yield(at.topic, at.number) {
				return
			}
		}
	}
	due := w.now + storage.Time(w.rng.Int64N(int64(8*second)))
	var arrive func()
	arrive = func() {
		if w.now < due {
			w.network = append(w.network, arrive)
			return
		}
		if w.stored().Table == nil || w.stored().CheckTransaction(who, partitions) != nil {
			return
		}
		for at, tenure := range tenures {
			if tenure != w.tenures[at] {
				w.t.Fatalf("%+v may commit %v, which %+v has got since", who, at, w.readers[at].Caller)
			}
		}
	}
	w.network = append(w.network, arrive)
}

func (w *world) pickNames() []string {
	return [][]string{{"a"}, {"a", "b"}, {"a", "b"}, {"a", "b", "c"}, {"b", "c"}}[w.rng.IntN(5)]
}

// replace stops a client, and starts its successor.
func (w *world) replace(i int, k kind, crashes bool) {
	old := w.clients[i]
	w.stop(old, crashes)
	w.clients[i] = w.newClient(k, old.Instance, old.names)
	w.clients[i].wakes = w.now + second
}

func (w *world) disturb(i int) {
	switch c := w.clients[i]; {
	case w.fails(400):
		w.replace(i, []kind{modern, modern, eager, cooperative}[w.rng.IntN(4)], w.fails(3))
	case w.fails(1000):
		c.names, c.reported = w.pickNames(), false
		if c.kind != modern {
			c.request++
			c.joined, c.synced, c.wakes = nil, false, w.now
		}
	case w.fails(1000):
		c.denied = []string{"", "a", "b"}[w.rng.IntN(3)]
	case w.fails(1000):
		c.wakes += 7 * second
	case w.fails(1000):
		w.restart(c.coordinator)
	case w.fails(10) && len(c.reading) > 0:
		w.commit(c)
	case w.splitBrain && w.fails(100), !w.faulty && c.coordinator == 1:
		c.coordinator = 1 - c.coordinator
	}
}

func (w *world) changeTopics() {
	t := w.topics["b"]
	switch {
	case w.fails(500) && t.Partitions < 12:
		t.Partitions++
		w.topics["b"] = t
	case w.fails(1000) && !w.splitBrain:
		w.createTopic("c", 1+w.rng.Int32N(4))
	}
}

func (w *world) run(d storage.Time) {
	for end := w.now + d; w.now < end; w.now += second / 10 {
		w.changeTopics()
		for i := range w.clients {
			w.disturb(i)
			w.finishReleasing(w.clients[i])
			if w.now >= w.clients[i].wakes {
				w.send(w.clients[i])
			}
		}
		due := w.network
		w.network = nil
		for _, i := range w.rng.Perm(len(due)) {
			if w.fails(2) {
				w.network = append(w.network, due[i])
			} else if w.fails(100) {
				w.delay(due[i], w.now+5*second)
			} else {
				due[i]()
			}
		}
		for i, g := range w.coordinators {
			if i == 0 || (w.splitBrain && w.faulty) {
				g.Tick(w.now)
				w.flush(i)
			}
		}
		w.checkOwners()
	}
}

func (w *world) delay(deliver func(), until storage.Time) {
	w.network = append(w.network, func() {
		if w.now < until {
			w.delay(deliver, until)
		} else {
			deliver()
		}
	})
}

// wantSettled checks that every partition with a subscriber is read, by a subscriber.
func (w *world) wantSettled() {
	w.t.Helper()
	missing := map[place]bool{}
	for _, c := range w.clients {
		for _, t := range w.resolve(c, c.names).Topics {
			for number := range t.Partitions {
				missing[place{t.Name, number}] = true
			}
		}
	}
	for _, c := range w.clients {
		for at := range c.reading {
			if !missing[at] || !slices.Contains(c.names, at.topic) || at.topic == c.denied {
				w.t.Fatalf("%+v still reads %v", c.Caller, at)
			}
			delete(missing, at)
		}
	}
	state := w.coordinators[0].State()
	if len(missing) > 0 || w.stored().CountMembers() != len(w.clients) || state != classic.Stable {
		for _, c := range w.clients {
			w.t.Logf("%+v of kind %d reads %v", c.Caller, c.kind, c.listReading())
		}
		w.t.Fatalf("the group is %s with %d members, and no one reads %v", state, w.stored().CountMembers(), missing)
	}
}

func TestSimulation(t *testing.T) {
	inv.Covers(t, "INV-W8", "INV-W11", "INV-W12")
	seeds := uint64(500)
	if testing.Short() {
		seeds = 50
	}
	for seed := uint64(0); seed < seeds && !t.Failed(); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { simulate(t, seed) })
	}
}

func simulate(t *testing.T, seed uint64) {
	w := newWorld(t, seed, map[string]int32{"a": 6, "b": 2})
	w.faulty, w.splitBrain = true, seed%2 == 0
	w.assignor = []string{"", consumer.Uniform, consumer.Range}[seed%3]
	for i := range 1 + w.rng.IntN(5) {
		instance := []string{"", fmt.Sprint("static-", i)}[w.rng.IntN(2)]
		w.clients = append(w.clients, w.newClient(kind(w.rng.IntN(3)), instance, w.pickNames()))
	}
	w.run(200 * second)
	w.faulty = false
	w.run(6 * second)
	w.restart(1)
	if w.coordinators[0].Stamp() != w.stored().Stamp {
		w.restart(0)
	}
	w.replace(0, modern, false)
	w.run(70 * second)
	w.wantSettled()

	settled := w.stored().Stamp
	w.restart(0)
	w.run(10 * second)
	if w.stored().Stamp != settled {
		t.Fatal("a new coordinator has changed a stable group")
	}

	for i := range w.clients {
		w.replace(i, []kind{eager, cooperative}[i%2], false)
	}
	w.run(80 * second) // it can have found no room for the conversion a minute ago
	w.wantSettled()
	if w.stored().Table != nil {
		t.Fatal("a group of classic members has kept its table")
	}

	w.clients = nil
	w.run(20 * second)
	if w.stored().CountMembers() > 0 || !w.coordinators[0].IsIdle() || w.unanswered != 0 {
		t.Fatalf("%d requests have no answer, and %+v is left", w.unanswered, w.stored())
	}
}
