package sim

import (
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// An exercise is a step that gives a topic of its own a short random history. Nothing else changes
// that topic, so the step knows the exact result where the model must permit several.

// createOwn creates a topic for one step. It keeps all records, unless its settings say otherwise.
func (r *run) createOwn(partitions int, own *v1.PolicySettings) (_ *model.Topic, remove func()) {
	return r.createNamed(r.uniqueName("own"), partitions, own)
}

func (r *run) createNamed(name string, partitions int, own *v1.PolicySettings) (_ *model.Topic, remove func()) {
	settings := proto.CloneOf(initialPolicies["forever"])
	proto.Merge(settings, own)
	call(r, r.admin.CreatePolicy, &v1.CreatePolicyRequest{Name: name, Settings: settings, Nonce: name})
	r.model.Policies[name] = toModelPolicy(settings)
	t := r.create(
		model.Topic{Name: name, Policy: name, Partitions: partitions, Murmur2: partitions > 1 && r.isOneIn(3)},
	)
	return t, func() {
		r.must(r.delete(name))
		r.model.Delete(name)
		delete(r.model.Policies, name)
		_, err := try(r, r.admin.DeletePolicy, &v1.DeletePolicyRequest{Name: name, Force: true})
		r.must(ignoreNotFound(err))
	}
}

func (r *run) isOneIn(n int) bool { return r.rng.IntN(n) == 0 }

func (r *run) sleepUpTo(d time.Duration) { r.world.Sleep(time.Duration(r.rng.Int64N(int64(d)))) }

// choose picks one of some words, and adds it to the output of the step.
func (r *run) choose(words string) string {
	word := pick(r.rng, strings.Fields(words))
	if word != "none" {
		fmt.Printf(" (%s)", word)
	}
	return word
}

// causeEvent lets one of some events happen to a topic. The cluster is healthy afterwards.
func (r *run) causeEvent(t *model.Topic, events string) {
	switch r.choose(events) {
	case "pause":
		r.sleepUpTo(segmentMaxAge)
	case "seal":
		r.roll(step{"", t.Name})
	case "flush":
		r.flushTopic(t)
	case "crash":
		r.crash()
	case "fail-over":
		if replicas := r.listReplicas(t); len(replicas) > 0 {
			r.world.Kill(replicas[0])
			r.roll(step{"", t.Name})
			r.heal(nil)
		}
	case "reshape":
		r.reshape(t)
	case "rehash":
		if isPartitioned(t) {
			r.setPartitioner(step{"", t.Name, map[bool]string{false: "murmur2", true: "xxhash"}[t.Murmur2]})
		}
	case "erase":
		for range 1 + r.rng.IntN(2) {
			r.erase(step{"", t.Name, pick(r.rng, keys)})
		}
	case "cursor":
		r.resumeCursor(step{"", t.Name, pick(r.rng, []string{"2", "all"})})
	case "group":
		if isPartitioned(t) && r.isOneIn(2) {
			r.catchUpKafkaGroup(t)
		} else {
			r.consumeInGroup(step{"", t.Name, pick(r.rng, []string{"2", "all"})})
		}
	}
}

// crash restarts all brokers after a power loss, which also empties their caches.
func (r *run) crash() {
	r.world.PowerLoss(r.cluster.Running()...)
	r.heal(nil)
}

// reshape adds a partition, or splits or merges ranges.
func (r *run) reshape(t *model.Topic) {
	switch {
	case isPartitioned(t):
		r.setPartitions(step{"", t.Name, fmt.Sprint(t.Partitions + 1), "native"})
	case r.describe(t).Topic.ActiveRanges > 1 && r.isOneIn(2):
		r.setRanges(step{"", t.Name, "1"})
	default:
		r.splitRange(step{"", t.Name, fmt.Sprint(r.rng.IntN(4)), "stay"})
	}
}

// round is the records of one sealed segment in each range.
type round struct {
	records []*model.Record
	ended   time.Time
}

// writeRounds seals the topic after each round, and causes one of some events before the next.
func (r *run) writeRounds(t *model.Topic, n int, interval time.Duration, events string) (all []round) {
	for range n {
		r.causeEvent(t, events)
		records := r.newRecords(t, pick(r.rng, keys), 2+r.rng.IntN(4), model.Native)
		r.send(t, records[:1]...)
		r.send(t, records[1:]...)
		r.roll(step{"", t.Name})
		all = append(all, round{records, time.Now()})
		r.world.Sleep(interval)
	}
	return all
}

// awaitFolding gives a topic the time to be evicted and folded, if the limits allow that.
func (r *run) awaitFolding(t *model.Topic) {
	r.evict(step{"", t.Policy})
	r.flushTopic(t)
	if r.limits["fold-segments"] > 0 {
		r.world.Sleep(20 * time.Second)
		r.flushTopic(t)
	}
}
