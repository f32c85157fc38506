package membership_test

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/consumer"
	. "github.com/malachilog/malachi/internal/core/group/membership"
	"github.com/malachilog/malachi/storage"
)

const sessionMS, rebalanceMS = 5000, 15_000

type kind int

const (
	modern      kind = iota // the consumer protocol
	eager                   // classic; it releases all partitions before it joins
	cooperative             // classic; it releases only those that it loses
)

type place struct {
	topic  string
	number int32
}

// client is a consumer process. Its successor is another client with the same instance.
type client struct {
	classic.Caller
	kind        kind
	names       []string
	denied      string // a topic without a grant
	coordinator int

	reading map[place]int // its tenure of each partition
	// leaving are the partitions that it stops reading at releaseAt, which can take a while.
	leaving   []place
	releaseAt storage.Time
	uids      map[string]storage.TopicUID

	reported  bool           // the coordinator has a modern client's partitions and topics
	joined    *classic.Reply // of a classic client; nil if it must join
	synced    bool
	request   int // the one that it waits for
	wakes     storage.Time
	isStopped bool
}

func (c *client) listReading() classic.Partitions {
	out := classic.Partitions{}
	for at := range c.reading {
		out[at.topic] = append(out[at.topic], at.number)
	}
	for _, numbers := range out {
		slices.Sort(numbers)
	}
	return out
}

func (c *client) loseAll() { c.reading, c.leaving = map[place]int{}, nil }

// adopt starts to read an assignment at once, and to release what it lacks.
func (w *world) adopt(c *client, assigned classic.Partitions) {
	wasLeaving := len(c.leaving) > 0
	c.leaving = nil
	for at := range c.reading {
		if !slices.Contains(assigned[at.topic], at.number) {
			c.leaving = append(c.leaving, at)
		}
	}
	if !wasLeaving {
		c.releaseAt = w.now + storage.Time(w.rng.Int64N(int64(2*second)))
		if c.Instance == "" && w.fails(30) { // the application is stuck
			c.releaseAt += 20 * second
		}
	}
	for topic, numbers := range assigned {
		for _, number := range numbers {
			if at := (place{topic, number}); c.reading[at] == 0 {
				w.startReading(c, at)
				c.reported = false
			}
		}
	}
}

func (w *world) finishReleasing(c *client) {
	isJoining := c.kind != modern && !c.synced
	if len(c.leaving) == 0 || w.now < c.releaseAt || isJoining {
		return
	}
	for _, at := range c.leaving {
		delete(c.reading, at)
	}
	c.leaving, c.reported = nil, false
	if c.kind == cooperative {
		c.request++
		c.joined, c.synced, c.wakes = nil, false, w.now
	}
}

// send queues the client's next request.
func (w *world) send(c *client) {
	c.request++
	c.wakes = w.now + 2*second
	request, index := c.request, c.coordinator
	isWanted := func() bool { return c.request == request && !c.isStopped }
	isHeard := func() bool { return isWanted() && !w.fails(30) }
	var serve func(*Group)
	switch {
	case c.kind == modern:
		serve = w.prepareHeartbeat(c, index, isWanted, isHeard)
	case c.joined == nil:
		c.wakes = w.now + 20*second
		serve = w.prepareJoin(c, isWanted, isHeard)
	case !c.synced:
		c.wakes = w.now + 20*second
		serve = w.prepareSync(c, isHeard)
	default:
		who, names := c.Caller, c.names
		serve = func(g *Group) {
			err := g.Heartbeat(who, new(w.resolve(c, names)), w.now)
			if w.flush(index) && isHeard() {
				w.receiveClassicError(c, err)
			}
		}
	}
	if !w.fails(60) {
		w.network = append(w.network, func() {
			serve(w.coordinators[index])
			w.flush(index)
		})
	}
}

func (w *world) prepareHeartbeat(c *client, index int, isWanted, isHeard func() bool) func(*Group) {
	h := &consumer.Heartbeat{Caller: c.Caller, SessionMS: sessionMS, Assignor: w.assignor}
	names := c.names
	if !c.reported {
		h.Names, h.RebalanceMS, h.Owned = names, rebalanceMS, map[storage.TopicUID][]int32{}
		for topic, numbers := range c.listReading() {
			h.Owned[c.uids[topic]] = numbers
		}
	}
	sent := len(c.reading)
	c.reported = false // unless the response arrives
	return func(g *Group) {
		if h.Generation == consumer.JoinEpoch && !isWanted() { // as in Kafka, it would replace its successor
			return
		}
		h.Resolved = w.resolve(c, names)
		reply, err := g.ConsumerHeartbeat(h, w.findTopic, w.now)
		if !w.flush(index) || !isHeard() {
			return
		}
		c.wakes = w.now + storage.Time(max(reply.IntervalMS, 200))*second/1000
		switch {
		case errors.Is(err, classic.ErrUnknownMember), errors.Is(err, consumer.ErrFencedEpoch),
			errors.Is(err, classic.ErrFenced) && w.splitBrain:
			c.loseAll()
			c.Generation = consumer.JoinEpoch
		case errors.Is(err, consumer.ErrBusy), errors.Is(err, consumer.ErrUnreleased):
		case err != nil:
			w.t.Fatalf("%+v gets %v", c.Caller, err)
		default:
			c.Generation, c.reported = reply.Epoch, len(c.reading) == sent && slices.Equal(names, c.names)
			if reply.HasAssignment {
				w.adopt(c, c.learn(reply.Assignment))
			}
		}
	}
}

func (c *client) learn(shares []consumer.TopicPartitions) classic.Partitions {
	assigned := classic.Partitions{}
	for _, s := range shares {
		assigned[s.Topic.Name], c.uids[s.Topic.Name] = s.Partitions, s.Topic.UID
	}
	return assigned
}

// encodeSubscription returns version 1, which has the partitions that the member keeps reading.
func encodeSubscription(names []string, owned classic.Partitions) string {
	assignment := classic.EncodeAssignment(owned)
	version := binary.BigEndian.AppendUint16(nil, 1)
	return string(version) + classic.EncodeSubscription(names)[2:] + assignment[2:len(assignment)-4]
}

func (w *world) prepareJoin(c *client, isWanted, isHeard func() bool) func(*Group) {
	if c.kind == eager {
		c.loseAll()
	}
	j := classic.Join{
		Member: classic.Member{
			ID: c.ID, Instance: c.Instance, SessionMS: sessionMS, RebalanceMS: rebalanceMS,
			Protocols: []classic.Protocol{{Name: "sticky", Metadata: encodeSubscription(c.names, c.listReading())}},
		},
		ProtocolType: classic.ConsumerType, NewID: w.newID(), ConfirmsID: w.rng.IntN(2) == 0,
	}
	names := c.names
	return func(g *Group) {
		// A classic group takes a late join for the member's answer to a rebalance, and any group
		// takes a static member's for its successor.
		if !isWanted() && (j.ID == "" || g.Describe().Table == nil || w.splitBrain) {
			return
		}
		w.unanswered++
		g.Join(j, new(w.resolve(c, names)), func(r classic.Reply) {
			w.unanswered--
			switch {
			case !isHeard():
			case errors.Is(r.Err, classic.ErrIDRequired):
				c.ID, c.wakes = r.MemberID, w.now
			case r.Err != nil:
				w.receiveClassicError(c, r.Err)
			default:
				c.ID, c.Generation, c.joined, c.wakes = r.MemberID, r.Generation, &r, w.now
			}
		}, w.now)
	}
}

func (w *world) prepareSync(c *client, isHeard func() bool) func(*Group) {
	in := classic.Sync{Caller: c.Caller, Assignments: w.lead(c.joined.Members)}
	return func(g *Group) {
		w.unanswered++
		g.Sync(in, func(r classic.Reply) {
			w.unanswered--
			if !isHeard() {
				return
			}
			w.receiveClassicError(c, r.Err)
			if r.Err == nil {
				assigned, _, _ := classic.ParseAssignment(r.Assignment)
				c.synced = true
				w.adopt(c, assigned)
			}
		}, w.now)
	}
}

func (w *world) receiveClassicError(c *client, err error) {
	c.wakes = w.now + second/2
	switch {
	case errors.Is(err, classic.ErrFenced) && !w.splitBrain:
		w.t.Fatalf("%+v is fenced, but has no successor", c.Caller)
	case errors.Is(err, classic.ErrUnknownMember), errors.Is(err, classic.ErrFenced):
		c.ID = ""
		c.loseAll()
	case errors.Is(err, classic.ErrGeneration):
		c.loseAll()
	}
	if err != nil {
		c.joined, c.synced = nil, false
	}
}

// lead is a classic leader's cooperative assignor. It withholds a partition that another member
// still reads.
func (w *world) lead(members []classic.Member) map[string]string {
	subscribers, readers := map[string][]string{}, map[place][]string{}
	assigned := map[string]classic.Partitions{}
	for _, m := range members {
		s, _ := classic.ParseSubscription(m.Protocols[0].Metadata)
		assigned[m.ID] = classic.Partitions{}
		for _, topic := range s.Topics {
			subscribers[topic] = append(subscribers[topic], m.ID)
		}
		for topic, numbers := range s.Owned {
			for _, number := range numbers {
				readers[place{topic, number}] = append(readers[place{topic, number}], m.ID)
			}
		}
	}
	for _, topic := range slices.Sorted(maps.Keys(subscribers)) {
		ids := slices.Sorted(slices.Values(subscribers[topic]))
		for number := range w.topics[topic].Partitions {
			id := ids[int(number)%len(ids)]
			if !slices.ContainsFunc(readers[place{topic, number}], func(other string) bool { return other != id }) {
				assigned[id][topic] = append(assigned[id][topic], number)
			}
		}
	}
	out := map[string]string{}
	for id, partitions := range assigned {
		out[id] = classic.EncodeAssignment(partitions)
	}
	return out
}

// stop ends a client, which says so unless it crashes.
func (w *world) stop(c *client, crashes bool) {
	c.isStopped = true
	c.loseAll()
	who, index := c.Caller, c.coordinator
	if crashes || who.ID == "" || (c.kind != modern && who.Instance != "") {
		return
	}
	w.network = append(w.network, func() {
		g := w.coordinators[index]
		if c.kind == modern {
			who.Generation = consumer.AwayEpoch
			_, _ = g.ConsumerHeartbeat(&consumer.Heartbeat{Caller: who}, nil, w.now)
		} else {
			_ = g.Leave(who.ID, "", w.now)
		}
		w.flush(index)
	})
}

func (w *world) newID() string {
	w.ids++
	return fmt.Sprintf("%04x-%d", w.rng.IntN(1<<16), w.ids)
}

func (w *world) newClient(k kind, instance string, names []string) *client {
	c := &client{kind: k, names: names, reading: map[place]int{}, uids: map[string]storage.TopicUID{}}
	c.Instance = instance
	if k == modern {
		c.ID = w.newID()
	}
	return c
}
