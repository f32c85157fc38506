package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// followerPrefix starts the names of the groups and topics of followers.
const followerPrefix = "follower"

// follower is an application that reads a topic while later steps run.
type follower struct {
	topic, name string
	sdk         *client.Client
	ctx         context.Context
	members     sync.WaitGroup

	mu   sync.Mutex
	seen []model.Seen
}

// receive leaves out a redelivery, if those are allowed.
func (f *follower) receive(mayRepeat bool, seen ...model.Seen) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, s := range seen {
		if !mayRepeat || !slices.ContainsFunc(f.seen, func(o model.Seen) bool { return o.ID == s.ID }) {
			f.seen = append(f.seen, s)
		}
	}
}

func (f *follower) listSeen() []model.Seen {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Clone(f.seen)
}

// startMembers usually runs two members. The second joins later, and so causes a rebalance.
func (r *run) startMembers(f *follower, work func() error) {
	delays := []time.Duration{0, time.Duration(r.rng.IntN(3000)) * time.Millisecond}
	// The model's few keys split a topic only once, and two members would keep it from merging.
	if r.limits["split-after-seconds"] > 0 && !r.isOneIn(3) {
		delays = delays[:1]
	}
	for _, delay := range delays {
		f.members.Go(func() {
			r.world.Sleep(delay)
			if err := work(); f.ctx.Err() == nil {
				r.violate("failed", "a follower of %s has ended: %v", f.topic, err)
			}
		})
	}
}

// follow starts a follower in place of the previous one of its kind. When it ends, it must have
// received all records, in the order of each key.
func (r *run) follow(s step) string {
	t, kind := r.model.Topic(s[1]), s[2]
	if kind == "kafka" {
		if t = r.pickTopic(s[1], isPartitioned); t == nil {
			return allElastic
		}
	}
	r.finishOwn(kind)
	checkGone := t.WatchGone()
	ctx, stop := context.WithCancel(r.t.Context())
	f := &follower{topic: t.Name, name: r.uniqueName(followerPrefix), ctx: ctx}
	f.sdk = r.newClientOf("bob", client.Config{Zone: r.pickZone()})
	read := func() model.Read { return model.Read{Reader: model.Follower, Records: f.listSeen()} }
	switch kind {
	case "consumer":
		r.followAlone(f)
	case "group":
		r.followInGroup(f)
	case "kafka":
		r.followWithKafka(f)
		read = func() model.Read { return model.Read{Reader: model.KafkaFollower, Records: f.listSeen()} }
	case "feed":
		read = r.followAsFeed(f)
	case "keys":
		read = r.followSeveralKeys(f)
	case "pipeline":
		read = r.followWithPipeline(f)
	}
	r.activities = append(r.activities, &activity{owner: kind, conflicts: "recreate late-commit", finish: func() {
		r.awaitFollower(t, read)
		stop()
		f.members.Wait()
		all := read()
		r.compare(t, all)
		r.must(checkGone(all))
		r.must(f.sdk.Close(r.newContext()))
		r.must(r.delete(f.name))
		req := &v1.DeleteGroupRequest{Topic: t.Name, Group: f.name, Force: true}
		_, err := try(r, r.client.Groups().DeleteGroup, req)
		r.must(ignoreNotFound(err))
	}})
	return ""
}

// awaitFollower returns when a follower has caught up, or has had the time for that.
func (r *run) awaitFollower(t *model.Topic, read func() model.Read) {
	for began := time.Now(); r.measure(began) < deliveryTimeout; r.world.Sleep(time.Second) {
		if v, failed := errors.AsType[*model.Violation](t.Check(read())); !failed || v.Kind != "lost" {
			return
		}
	}
}

func (r *run) followAlone(f *follower) {
	consumer, err := f.sdk.Consume(f.topic, client.ConsumeConfig{IDs: true, MaxRecords: r.limits["page-records"]})
	r.must(err)
	f.members.Go(func() {
		for record, err := range consumer.Records(f.ctx) {
			if f.ctx.Err() == nil {
				r.must(err)
				f.receive(false, toSeen(record))
			}
		}
	})
}

func (r *run) followInGroup(f *follower) {
	r.startMembers(f, func() error {
		member, err := f.sdk.ConsumeGroup(f.topic, f.name,
			client.GroupConfig{Session: sessionTimeout, MaxRecords: r.limits["page-records"]})
		r.must(err)
		defer member.Leave(r.newContext()) // if that fails, its session expires
		for record, err := range member.Records(f.ctx) {
			if err != nil {
				return err
			}
			r.world.Sleep(workTime / 20)
			f.receive(true, toSeen(record))
		}
		return nil
	})
}

func (r *run) followWithKafka(f *follower) {
	// The client stays at an offline broker of its zone for this interval (kafka.md).
	options := append(r.signInAs("bob"), kgo.Rack(r.pickZone()), kgo.RecheckPreferredReplicaInterval(time.Minute))
	r.startMembers(f, func() error {
		k := r.newKafkaMember(f.topic, f.name, options...)
		defer k.CloseAllowingRebalance()
		for ; f.ctx.Err() == nil; k.AllowRebalance() {
			records, err := takeRecords(k.PollRecords(f.ctx, 3))
			if err != nil {
				return err
			}
			f.receive(true, fromKafka(records)...)
			_ = k.CommitUncommittedOffsets(f.ctx) // a failure only causes redelivery
		}
		return nil
	})
}

// followWithPipeline copies some keys to another topic, exactly once. A batch of other keys
// commits only a position.
func (r *run) followWithPipeline(f *follower) (read func() model.Read) {
	call(r, r.admin.CreateTopic, &v1.CreateTopicRequest{Name: f.name, Nonce: f.name, Policy: "forever"})
	dropped := pick(r.rng, []string{"k0", "k"})
	isCopied := func(key string) bool { return !strings.HasPrefix(key, dropped) }
	r.startMembers(f, func() error {
		member, err := f.sdk.ConsumeGroup(f.topic, f.name, client.GroupConfig{Session: sessionTimeout, MaxRecords: 4})
		r.must(err)
		return fmt.Errorf("process: %w", member.Process(f.ctx, copyTo(f.name, isCopied)))
	})
	return func() model.Read {
		return model.Read{Reader: model.Follower, Records: r.readCopies(f.name), Selects: isCopied}
	}
}

// pickZone returns the zone from whose replicas a client reads, or "" for the primaries.
func (r *run) pickZone() string { return pick(r.rng, append([]string{""}, zoneNames...)) }
