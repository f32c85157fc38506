package classic_test

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	. "github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const second storage.Time = 1e9

// world runs clients and coordinators on the real metadata state machine. Requests are delayed and
// lost, clients and coordinators restart, and commands fail, repeat or lose their results.
type world struct {
	t            *testing.T
	rng          *rand.Rand
	now          storage.Time
	faulty       bool
	splitBrain   bool
	machine      *metadata.Machine
	coordinators [2]*Group
	clients      []*client
	network      []func()
	unanswered   int
	plans        map[int32]string // by generation, as members have learned them
}

type client struct {
	Caller
	coordinator int
	protocols   []Protocol
	joined      *Reply // nil if it must join
	assignment  string // "" if it must sync
	request     int    // the one that it waits for
	wakes       storage.Time
}

func (w *world) fails(oneIn int) bool { return w.faulty && w.rng.IntN(oneIn) == 0 }
func (w *world) stored() Record       { return w.machine.View().KafkaGroup("g").Record }

func (w *world) apply(cmd metadata.Command) bool {
	entry, _ := metadata.Encode(cmd)
	r, err := w.machine.Apply(entry)
	if err != nil {
		w.t.Fatal(err)
	}
	return r.Outcome == metadata.OutcomeOK
}

func (w *world) store(expect uint64, r Record) (uint64, error) {
	r.Stamp = w.rng.Uint64() | 1
	cmd := &metadata.PutKafkaGroup{Name: "g", Expect: expect, Record: r}
	if w.splitBrain && w.fails(4) {
		w.network = append(w.network, func() { w.apply(cmd) })
	}
	if w.fails(8) || !w.apply(cmd) || w.fails(8) {
		return 0, ErrClosed
	}
	return r.Stamp, nil
}

func (w *world) restart(i int) {
	w.coordinators[i].Close()
	w.coordinators[i] = Load(w.stored(), w.now)
}

func (w *world) flush(i int) {
	if w.coordinators[i].Flush(w.store) != nil {
		w.restart(i)
	}
}

// send queues the client's next request.
func (w *world) send(c *client) {
	c.request++
	c.wakes = w.now + 12*second
	sent := *c
	if w.fails(100) {
		return
	}
	w.network = append(w.network, func() {
		if sent.ID == "" && sent.request != c.request { // as in Kafka, it would fence its successor
			return
		}
		w.unanswered++
		w.serve(sent, func(r Reply) {
			w.unanswered--
			if c.request == sent.request && !w.fails(100) {
				w.receive(c, r)
			}
		})
		w.flush(sent.coordinator)
	})
}

func (w *world) serve(c client, reply Waiter) {
	switch g, unique := w.coordinators[c.coordinator], fmt.Sprint(w.rng.Uint64()); {
	case c.joined == nil:
		g.Join(Join{
			Member: Member{
				ID:          c.ID,
				Instance:    c.Instance,
				SessionMS:   5000,
				RebalanceMS: 4000,
				Protocols:   c.protocols,
			},
			ProtocolType:    "test",
			NewID:           unique,
			ConfirmsID:      w.rng.IntN(2) == 0,
			SkipsAssignment: w.rng.IntN(2) == 0,
		}, reply, w.now)
	case c.assignment == "":
		plan := map[string]string{}
		for i, m := range c.joined.Members {
			plan[m.ID] = fmt.Sprintf("%s %d/%d", unique, i, len(c.joined.Members))
		}
		g.Sync(Sync{Caller: c.Caller, Assignments: plan}, reply, w.now)
	default:
		if g.CheckCommit(c.Caller, w.now) == nil && !w.splitBrain && c.Generation < w.stored().Generation {
			w.t.Fatalf("%+v may commit in generation %d", c.Caller, w.stored().Generation)
		}
		reply(Reply{Err: g.Heartbeat(c.Caller, w.now), Assignment: c.assignment})
	}
}

func (w *world) receive(c *client, r Reply) {
	c.wakes = w.now + storage.Time(w.rng.Int64N(int64(second)))
	switch {
	case errors.Is(r.Err, ErrFenced) && !w.splitBrain:
		w.t.Fatalf("%+v is fenced, but has no successor", c.Caller)
	case errors.Is(r.Err, ErrIDRequired):
		c.ID = r.MemberID
	case errors.Is(r.Err, ErrUnknownMember), errors.Is(r.Err, ErrFenced):
		c.ID, c.joined = "", nil
	case r.Err != nil:
		c.joined = nil
	case c.joined == nil:
		c.ID, c.Generation, c.joined, c.assignment = r.MemberID, r.Generation, &r, ""
	default:
		plan, _, _ := strings.Cut(r.Assignment, " ")
		if known, ok := w.plans[c.Generation]; plan == "" || (ok && known != plan) {
			w.t.Fatalf("generation %d has the assignments %q and %q", c.Generation, known, plan)
		}
		w.plans[c.Generation], c.assignment = plan, r.Assignment
	}
}

func (w *world) disturb(c *client) {
	switch {
	case w.fails(1000):
		w.coordinators[c.coordinator].Leave(c.ID, c.Instance, w.now)
		w.flush(c.coordinator)
	case w.fails(400):
		c.request++
		c.ID, c.joined, c.wakes = "", nil, w.now+storage.Time(w.rng.IntN(8))*second
	case w.fails(1000):
		c.request++
		c.protocols, c.joined = []Protocol{c.protocols[1], c.protocols[0]}, nil
	case w.fails(1000):
		c.wakes += 7 * second
	case w.fails(500):
		w.restart(c.coordinator)
	case w.splitBrain && w.fails(100), !w.faulty && c.coordinator == 1:
		c.coordinator = 1 - c.coordinator
	}
}

func (w *world) run(d storage.Time) {
	for end := w.now + d; w.now < end; w.now += second / 10 {
		for _, c := range w.clients {
			w.disturb(c)
			if w.now >= c.wakes {
				w.send(c)
			}
		}
		due := w.network
		w.network = nil
		for _, i := range w.rng.Perm(len(due)) {
			if w.fails(2) {
				w.network = append(w.network, due[i])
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
	}
}

// wantSettled checks that the clients share all the work, as the stored record says.
func (w *world) wantSettled(r Record) {
	for _, c := range w.clients {
		if c.Generation != r.Generation || !strings.HasSuffix(c.assignment, fmt.Sprint("/", len(w.clients))) ||
			!slices.ContainsFunc(
				r.Members,
				func(m Member) bool { return m.ID == c.ID && m.Assignment == c.assignment },
			) {
			w.t.Fatalf("%+v has not settled in %+v", c, r)
		}
	}
}

func TestSimulation(t *testing.T) {
	inv.Covers(t, "INV-W5", "INV-W7", "INV-W8")
	seeds := uint64(1000)
	if testing.Short() {
		seeds = 100
	}
	for seed := uint64(0); seed < seeds && !t.Failed(); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { simulate(t, seed) })
	}
}

func simulate(t *testing.T, seed uint64) {
	w := &world{
		t: t, rng: rand.New(rand.NewPCG(seed, 15)), faulty: true, splitBrain: seed%2 == 0, plans: map[int32]string{},
		machine: metadata.New(storage.CurrentLevel), coordinators: [2]*Group{Load(Record{}, 0), Load(Record{}, 0)},
	}
	w.apply(
		&metadata.InitVnode{
			Cluster:     storage.ClusterID{1},
			RingVersion: 1,
			Arcs:        []metadata.Arc{{Last: math.MaxUint64}},
		},
	)
	for i := range 1 + w.rng.IntN(5) {
		c := &client{protocols: []Protocol{{Name: "range"}, {Name: "sticky"}}}
		w.clients = append(w.clients, c)
		if w.rng.IntN(2) == 0 {
			c.Instance = fmt.Sprint("static-", i)
		}
	}
	w.run(200 * second)
	w.faulty = false
	w.run(second)
	w.restart(1)
	if w.coordinators[0].Stamp() != w.stored().Stamp {
		w.restart(0)
	}
	w.run(80 * second)
	settled := w.stored()
	w.wantSettled(settled)

	w.restart(0)
	w.run(20 * second)
	w.wantSettled(settled)

	for _, c := range w.clients {
		if c.Instance != "" {
			c.ID, c.joined = "", nil
		}
	}
	w.run(20 * second)
	w.wantSettled(w.stored())
	if w.stored().Generation != settled.Generation {
		t.Fatal("the restart of static members caused a rebalance")
	}

	w.clients = nil
	w.run(20 * second)
	if len(w.stored().Members) > 0 || !w.coordinators[0].IsIdle() || w.unanswered != 0 {
		t.Fatalf("%d requests have no answer, and %+v is left", w.unanswered, w.stored())
	}
}
