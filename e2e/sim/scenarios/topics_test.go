package scenarios

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/broker"
)

// topicState is the state of one topic name. Its version is 0 if there is no such topic.
type topicState struct {
	uid     string // empty until a client has seen it
	label   string // unique to the call that set it
	version uint64
	ended   bool // pending calls never apply after the end of the history
}

// topicCall is a call on one name, with its result.
type topicCall struct {
	verb       string // create, update, delete, read or end
	uid, label string
	version    uint64 // that an update expects, or a read returns
	outcome    outcome
}

var topicModel model[topicState, topicCall] = func(s topicState, c topicCall) (bool, topicState) {
	present := s.version > 0
	switch {
	case s.ended:
		return c.outcome == unknown, s
	case c.verb == "end":
		return true, topicState{ended: true}
	case c.outcome == exists:
		return present, s
	case c.outcome == conflict:
		return present && s.version != c.version, s
	case c.verb == "create": // "not found" means that the topic was deleted before the response
		return !present, topicState{uid: c.uid, label: c.label, version: 1}
	case c.outcome == notFound && (!present || c.verb != "update"):
		return !present, s
	case c.verb == "delete":
		return present, topicState{}
	case c.verb == "update":
		return s.version == c.version, topicState{uid: s.uid, label: c.label, version: s.version + 1}
	}
	same := s.label == c.label && s.version == c.version && (s.uid == "" || s.uid == c.uid)
	s.uid = c.uid
	return same, s
}

// topicHistory is the history of one name.
type topicHistory struct {
	history[topicCall]
	name string
	seen atomic.Uint64 // the last version that a client has seen
}

func (f *fixture) callOnTopic(h *topicHistory, api malachiv1connect.AdminServiceClient, rng *rand.Rand) bool {
	c, ctx := topicCall{label: fmt.Sprint(rng.Uint64())}, f.newCallContext(rng)
	labels := map[string]string{"by": c.label}
	var res interface{ GetTopic() *v1.Topic }
	var err error
	from := h.now()
	switch k := rng.IntN(20); {
	case k < 4:
		c.verb = "create"
		res, err = api.CreateTopic(ctx, &v1.CreateTopicRequest{Name: h.name, Labels: labels})
	case k < 6:
		c.verb = "delete"
		_, err = api.DeleteTopic(ctx, &v1.DeleteTopicRequest{Name: h.name})
	case k < 13:
		c.verb, c.version = "update", max(1, h.seen.Load())
		res, err = api.UpdateTopic(ctx, &v1.UpdateTopicRequest{
			Name: h.name, ExpectMetaVersion: c.version, Labels: &v1.LabelSet{Labels: labels},
		})
	default:
		c.verb = "read"
		res, err = api.DescribeTopic(ctx, &v1.DescribeTopicRequest{Name: h.name})
	}
	c.outcome = classify(err)
	if err == nil && res != nil {
		// Other calls may have changed the returned topic, so it counts as a separate read.
		t := res.GetTopic()
		h.end(from, okay, topicCall{"read", t.GetUid(), t.GetLabels()["by"], t.GetMetaVersion(), okay})
		h.seen.Store(t.GetMetaVersion())
		c.uid = t.GetUid()
	}
	if c.outcome == notFound || (c.outcome != refused && c.verb != "read") { // the others have no effect
		h.end(from, c.outcome, c)
	}
	return err == nil
}

func TestTopicsAreLinearizable(t *testing.T) {
	inv.Covers(t, "INV-M12")
	// Opening a segment would also raise a topic's version.
	simulate(t, setup{configure: func(c *broker.Config) { c.EagerHeads = false }}, func(f *fixture) {
		// The check is exponential in a name's unknown outcomes, so names are retired after a few.
		var mu sync.Mutex
		var all []*topicHistory
		var active [3]*topicHistory
		pick := func(i int) *topicHistory {
			mu.Lock()
			defer mu.Unlock()
			if active[i] == nil || active[i].count(func(c topicCall) bool { return c.outcome == unknown }) > 4 {
				active[i] = &topicHistory{name: fmt.Sprint("t", len(all))}
				all = append(all, active[i])
			}
			return active[i]
		}
		w := f.newWorkers()
		for _, b := range f.Brokers() {
			for range 2 {
				w.start(func(rng *rand.Rand) bool { return f.callOnTopic(pick(rng.IntN(3)), f.adminOf(b), rng) })
			}
		}
		w.runFaults(f.pickAny)
		seen := map[string]bool{}
		for _, h := range all {
			for _, op := range h.ops {
				c := op.Input.(topicCall)
				seen[string(c.outcome)], seen[c.verb] = true, seen[c.verb] || c.outcome == okay
			}
			h.end(h.now(), okay, topicCall{verb: "end"})
			topicModel.require(f.scenario, h.name, &h.history)
		}
		for _, want := range []string{"create", "update", "delete", "read", string(conflict), string(unknown)} {
			if !seen[want] {
				f.t.Errorf("%v: there was no %s", errNoFault, want)
			}
		}
	})
}

// A proposal on its way to a leader that is cut off is repeated, and arrives when the link returns.
func TestDelayedDeletionSparesANewTopic(t *testing.T) {
	inv.Covers(t, "INV-M12")
	skipIfShort(t)
	simulate(t, setup{configure: func(c *broker.Config) { c.Vnodes = 1 }}, func(f *fixture) {
		f.awaitSettled()
		f.delayProposals(func(api malachiv1connect.AdminServiceClient) {
			if _, err := api.DeleteTopic(f.ctx, newHastyDeletion("")); classify(err) != notFound {
				f.t.Errorf("the deletion of a missing topic: %v", err)
			}
		}, func(api malachiv1connect.AdminServiceClient) {
			call(f, api.CreateTopic, &v1.CreateTopicRequest{Name: topic, Nonce: topic})
		})
		call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: topic})
	})
}

// newHastyDeletion skips the flush and the drain, so that its proposal follows a single read.
func newHastyDeletion(uid string) *v1.DeleteTopicRequest {
	return &v1.DeleteTopicRequest{Name: topic, Uid: uid, FlushTimeout: durationpb.New(0)}
}

// delayProposals calls propose at both followers, and then meanwhile at one of them. It cuts off
// the shard's leader after propose has read the topic. The former leader gets the follower's first
// proposal only after it has learned of its successor, so it can forward that copy instead of
// dropping it.
func (f *fixture) delayProposals(propose, meanwhile func(malachiv1connect.AdminServiceClient)) {
	former := f.findShardLeader(f.pickAny())
	others := without(f.Brokers(), former...)
	const latency = 20 * time.Millisecond
	former[0].Host.SetLatency(latency)
	var calls sync.WaitGroup
	for _, b := range others {
		calls.Go(func() { propose(f.adminOf(b)) })
	}
	f.Sleep(4*latency + latency/2) // a follower's read takes two round trips
	f.isolate(former, others)
	calls.Wait()
	meanwhile(f.adminOf(others[0]))
	follower := without(others, f.findShardLeader(others[0])...)
	f.Net.Heal()
	f.isolate(former, follower)
	f.Sleep(time.Second)
	f.Net.Heal()
	f.Sleep(faultDuration)
}

// A rejection leaves nothing in the metadata that would stop a copy.
func TestRefusedDeletionDoesNotApplyLater(t *testing.T) {
	inv.Covers(t, "INV-M12")
	skipIfShort(t)
	simulate(t, setup{configure: func(c *broker.Config) { c.Vnodes = 1 }}, func(f *fixture) {
		created := call(f, f.admin().CreateTopic,
			&v1.CreateTopicRequest{Name: topic, Nonce: topic, DeletionProtection: true})
		deletion := newHastyDeletion(created.GetTopic().GetUid())
		f.awaitSettled()
		f.delayProposals(func(api malachiv1connect.AdminServiceClient) {
			if _, err := api.DeleteTopic(f.ctx, deletion); !strings.Contains(fmt.Sprint(err), "deletion_protection") {
				f.t.Errorf("the deletion of a protected topic: %v", err)
			}
		}, func(api malachiv1connect.AdminServiceClient) {
			call(f, api.UpdateTopic, &v1.UpdateTopicRequest{Name: topic, DeletionProtection: new(false)})
		})
		call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: topic})
	})
}

// The client has repeated its request at another broker, and then reused the name.
func TestWaitingKafkaDeletionSparesALaterTopic(t *testing.T) {
	inv.Covers(t, "INV-M12")
	simulate(t, setup{configure: func(c *broker.Config) { c.Vnodes = 1 }}, func(f *fixture) {
		names := []string{topic, "second", "unknown"}
		existing := names[:2]
		for _, name := range existing {
			f.createTopic(name, 1, "")
		}
		f.awaitSettled()
		leader := f.findShardLeader(f.pickAny())
		follower := without(f.Brokers(), leader...)[:1]
		seed := f.newKafka().SeedBrokers()[slices.Index(f.Brokers(), follower[0])]
		f.isolate(follower, leader)
		var waiting sync.WaitGroup
		waiting.Go(func() {
			req := new(kmsg.DeleteTopicsRequest)
			for _, name := range names {
				req.Topics = append(req.Topics, kmsg.DeleteTopicsRequestTopic{Topic: &name})
			}
			res, err := req.RequestWith(f.ctx, seed)
			isNotRefused := func(t kmsg.DeleteTopicsResponseTopic) bool { return t.ErrorCode != kerr.NotController.Code }
			if err != nil || slices.ContainsFunc(res.Topics, isNotRefused) {
				f.t.Errorf("the waiting request: %+v, %v", res, err)
			}
		})
		f.Sleep(100 * time.Millisecond)
		for _, name := range existing {
			call(f, f.adminOf(leader[0]).DeleteTopic, &v1.DeleteTopicRequest{Name: name})
		}
		for _, name := range names {
			call(f, f.adminOf(leader[0]).CreateTopic, &v1.CreateTopicRequest{Name: name})
		}
		f.Net.Heal()
		waiting.Wait()
		for _, name := range names {
			call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: name})
		}
	})
}

func TestUpdateByUIDSparesALaterTopic(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		first := call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: topic}).Topic.Uid
		call(f, f.admin().DeleteTopic, &v1.DeleteTopicRequest{Name: topic})
		later := call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: topic}).Topic.Uid
		for _, req := range []*v1.UpdateTopicRequest{
			{Name: topic, Uid: first, Overrides: map[string]string{"retention.ms": "1"}},
			{Name: topic, Uid: first, KafkaPartitions: new(int32(2))},
		} {
			if _, err := f.admin().UpdateTopic(f.ctx, req); err == nil ||
				client.AsError("", err).Reason != v1.Reason_TOPIC_NOT_FOUND {
				f.t.Errorf("%v: got %v, want TOPIC_NOT_FOUND", req, err)
			}
			req.Uid = later
			call(f, f.admin().UpdateTopic, req)
		}
	})
}

// findShardLeader returns the leader of vnode 0 according to one broker.
func (f *fixture) findShardLeader(at *world.Broker) (leader []*world.Broker) {
	for _, g := range f.statusAt(at).GetGroups() {
		if g.GetVnode() == 0 {
			leader = slices.DeleteFunc(f.Brokers(), func(b *world.Broker) bool { return idOf(b) != g.GetLeader() })
		}
	}
	return leader
}

func TestTopicModelDetectsViolations(t *testing.T) {
	inv.Covers(t, "INV-H1")
	create := func(label string, o outcome) topicCall { return topicCall{"create", "", label, 0, o} }
	update := func(label string, o outcome) topicCall { return topicCall{"update", "", label, 1, o} }
	read := func(label string, version uint64) topicCall { return topicCall{"read", "u", label, version, okay} }
	a := create("a", okay)
	for name, c := range map[string]struct {
		legal bool
		calls []topicCall
	}{
		"created":                    {true, []topicCall{a, read("a", 1), create("b", exists)}},
		"unknown, applied":           {true, []topicCall{create("a", unknown), read("a", 1)}},
		"unknown, never applied":     {true, []topicCall{create("b", unknown), a, read("a", 1)}},
		"conflict with an unknown":   {true, []topicCall{a, update("b", unknown), update("c", conflict)}},
		"conflict without a cause":   {false, []topicCall{a, update("c", conflict)}},
		"two updates of one version": {false, []topicCall{a, update("b", okay), update("c", okay)}},
		"unknown, applied twice":     {false, []topicCall{a, update("b", unknown), read("b", 3)}},
		"stale read":                 {false, []topicCall{a, update("b", okay), read("a", 1)}},
		"update goes back":           {false, []topicCall{a, update("b", unknown), read("b", 2), read("a", 1)}},
		"never created":              {false, []topicCall{read("a", 1)}},
		"created twice":              {false, []topicCall{a, create("b", okay)}},
		"lost":                       {false, []topicCall{a, {verb: "read", outcome: notFound}}},
		"another UID":                {false, []topicCall{a, read("a", 1), {"read", "v", "a", 1, okay}}},
	} {
		topicModel.expect(t, c.legal, name,
			sequence(append(c.calls, topicCall{verb: "end"}), func(c topicCall) bool { return c.outcome == unknown }))
	}
}
