package sim

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
)

// These exercises require that a read reflects every write that was acknowledged before it.

// deposePrimary asks a primary that is cut off, after its successor has acknowledged a write. The
// call may have to wait for the end of the cut, but must not get a stale result.
func (r *run) deposePrimary(s step) string {
	r.heal(nil)
	t, remove := r.createOwn(number(s[1]), &v1.PolicySettings{KeyIndex: new(true)})
	defer remove()
	r.send(t, t.Write("k0", r.newValue(), model.Native))
	replicas := r.listReplicas(t)
	if len(replicas) != 3 {
		return "the topic has no open segment with three replicas"
	}
	atDeposed, atFollower := r.newClientAt(replicas[0]), r.newClientAt(replicas[1])
	r.isolate(replicas[0])
	call(r, atFollower.Admin().RollTopic, &v1.RollTopicRequest{Topic: t.Name})
	r.must(atFollower.Produce(r.newContext(), t.Name, toNative(t.Write("k0", r.newValue(), model.Native))...))
	last, _, err := atFollower.Get(r.newContext(), t.Name, []byte("k0"))
	r.must(err)

	var caller sync.WaitGroup
	caller.Go(func() { r.requireLast(atDeposed, t, last, s[2]) })
	r.sleepUpTo(6 * time.Second)
	r.heal(nil)
	caller.Wait()
	r.must(errors.Join(atDeposed.Close(r.newContext()), atFollower.Close(r.newContext())))
	r.consume(t)
	return ""
}

// requireLast checks in one of three ways that a client knows the last record of a key.
func (r *run) requireLast(sdk *client.Client, t *model.Topic, last client.Record, way string) {
	switch way {
	case "lookup":
		got, _, err := sdk.Get(r.newContext(), t.Name, last.Key)
		r.must(err)
		if got.ID != last.ID {
			r.violate("stale", "a lookup in %s returns the record %q, want %q", t.Name, got.ID, last.ID)
		}
	case "condition":
		next := toNative(t.Write(string(last.Key), r.newValue(), model.Native))
		_, err := sdk.ProduceIf(r.newContext(), t.Name, client.IfLast(last.ID), next...)
		r.must(err)
	case "consumer":
		consumer, err := sdk.Consume(t.Name, client.ConsumeConfig{ExitAtEnd: true, IDs: true})
		r.must(err)
		read := model.Read{Reader: model.Consumer}
		r.must(r.collect(&read, consumer.Records(r.newContext()), 0))
		r.compare(t, read)
	}
}

// newClientAt returns a client that uses only one broker.
func (r *run) newClientAt(b *world.Broker) *client.Client {
	return r.newClientOf(adminUser, client.Config{Servers: []string{b.URL()}, DisableDiscovery: true})
}

// isolate cuts a broker off from the others. Clients still reach it.
func (r *run) isolate(b *world.Broker) {
	for _, other := range r.cluster.Running() {
		if other != b {
			r.world.Net.Cut(b.Host, other.Host)
		}
	}
}

// overtakeWrites resets connections while the disks are slow, so that a client or a broker repeats
// an append whose original has no quorum yet. The retry must wait for that quorum.
func (r *run) overtakeWrites(s step) string {
	const diskDelay = 400 * time.Millisecond
	if !world.IsExact() {
		return needsExact
	}
	r.heal(nil)
	t, remove := r.createOwn(1, &v1.PolicySettings{})
	defer remove()
	write := func() {
		route := map[bool]model.Route{false: model.Native, true: model.Murmur2}[s[1] == "kafka"]
		r.sendBy(s[1], t, r.newRecords(t, "k0", 2, route)...)
	}
	write()
	for range 4 {
		replicas := r.listReplicas(t)
		if len(replicas) == 0 {
			return "the topic has no open segment"
		}
		for _, follower := range replicas[1:] {
			follower.Data.SetDelay(diskDelay)
		}
		delay := time.Duration(r.rng.Int64N(int64(3 * diskDelay)))
		ctx, cancel := context.WithCancel(r.t.Context())
		r.faults.Go(func() {
			if pause.For(ctx, delay) == nil {
				r.world.Net.Reset(replicas[0].Host)
			}
		})
		write()
		cancel()
		r.consume(t)
		r.heal(nil)
		r.causeEvent(t, "none seal")
	}
	return ""
}
