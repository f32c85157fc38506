package sim

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// A fault of a broker lasts until the next one, so that a quorum remains.

const maxBrokers = 6

const needsExact = "it needs the exact toolchain"

// pickBroker counts the running brokers in a circle. The argument "holder" prefers the broker of a
// held operation.
func (r *run) pickBroker(argument string) *world.Broker {
	if s := r.stall.Load(); argument == "holder" && r.isHolding() && s.holder.IsRunning() {
		return s.holder
	}
	all := r.cluster.Running()
	return all[max(number(argument)-1, 0)%len(all)]
}

// strikeSoon injects a fault during one of the next steps. Most steps take milliseconds, so some
// faults also get a time before which they are not healed.
func (r *run) strikeSoon(fault func()) {
	r.earliestHeal = time.Now().Add([]time.Duration{0, 0, 0, time.Second, 5 * time.Second}[r.rng.IntN(5)])
	delay := time.Duration(r.rng.Int64N(int64(15 * time.Millisecond)))
	r.faults.Go(func() {
		r.world.Sleep(delay)
		fault()
	})
}

func (r *run) heal(step) string {
	r.endStall()
	r.healBrokers()
	return ""
}

// healBrokers ends all faults but a stall.
func (r *run) healBrokers() {
	r.faults.Wait()
	r.world.Sleep(time.Until(r.earliestHeal))
	r.world.Net.Heal()
	for _, b := range r.listBuckets() {
		b.Heal()
	}
	for _, b := range r.cluster.Brokers() {
		for _, disk := range []*world.Disk{b.Data, b.Raft} {
			disk.SetDelay(0) // first, because all other changes wait for it
			disk.SetFull(false)
		}
	}
	if b := r.failedDisk; b != nil {
		r.failedDisk = nil
		b.SetDiskFailing(false)
		b.Restart()
		_, err := try(r, r.admin.ClearFailed, &v1.ClearFailedRequest{Broker: b.ID().String()})
		if err != nil && client.AsError("", err).Reason != v1.Reason_CONFLICT { // it may not have noticed
			r.must(err)
		}
	}
	r.cluster.Start()
	r.must(r.cluster.AwaitReady())
	if r.faulty && !r.isStalled() {
		r.faulty, r.healed = false, time.Now()
	}
}

// isCalm reports whether no fault can explain a failed call.
func (r *run) isCalm() bool { return !r.faulty && !r.injecting && time.Since(r.healed) > failoverTime }

// losePower strikes during a sync. After a loss of all brokers, the power returns immediately.
func (r *run) losePower(s step) string {
	r.healBrokers()
	b := r.pickBroker(s[1])
	disk := map[string]*world.Disk{"data": b.Data, "raft": b.Raft}[s[2]]
	victims, stall := []*world.Broker{b}, time.Duration(r.rng.IntN(3))*5*time.Millisecond
	if s[1] == "all" {
		victims = r.cluster.Running()
	}
	r.strikeSoon(func() {
		if stall > 0 && world.IsExact() {
			r.world.PowerLossAfterStall(disk, time.Second, stall, victims...)
		} else {
			r.world.PowerLossDuringSync(disk, time.Second, victims...)
		}
		if s[1] == "all" {
			r.cluster.Start()
		}
	})
	return ""
}

func (r *run) kill(s step) string {
	r.healBrokers()
	b := r.pickBroker(s[1])
	r.strikeSoon(func() { r.world.Kill(b) })
	return ""
}

func (r *run) restart(s step) string {
	r.healBrokers()
	r.strikeSoon(r.pickBroker(s[1]).Restart)
	return ""
}

func (r *run) cut(s step) string {
	r.healBrokers()
	b, all := r.pickBroker(s[1]), r.cluster.Running()
	next := all[(slices.Index(all, b)+1)%len(all)]
	r.strikeSoon(func() {
		r.world.Net.CutOneWay(b.Host, next.Host)
		for _, other := range r.cluster.Running() {
			if (s[2] == "link" && other == next) || (s[2] == "all" && other != b) {
				r.world.Net.Cut(b.Host, other.Host)
			}
		}
	})
	return ""
}

// listReplicas returns the brokers of a topic's last open segment, the primary first.
func (r *run) listReplicas(t *model.Topic) (replicas []*world.Broker) {
	var ids []string
	for _, s := range call(r, r.admin.ListSegments, &v1.ListSegmentsRequest{Topic: t.Name}).GetSegments() {
		if s.State == v1.Segment_OPEN {
			ids = s.Replicas
		}
	}
	for _, id := range ids {
		for _, b := range r.cluster.Running() {
			if b.ID().String() == id {
				replicas = append(replicas, b)
			}
		}
	}
	return replicas
}

// failOver gives the three replicas of a segment different lengths, and then loses one of them. One
// follower lacks acknowledged records, and the primary has some that are not acknowledged.
func (r *run) failOver(s step) string {
	t := r.model.Topic(s[1])
	r.finishOwn("alice")
	r.heal(nil)
	r.send(t, r.newRecords(t, "k0", 4, model.Native)...)
	replicas := r.listReplicas(t)
	if len(replicas) != 3 {
		return "the topic has no open segment with three replicas"
	}
	primary, behind, ahead := replicas[0], replicas[number(s[2])], replicas[3-number(s[2])]
	r.world.Net.Cut(primary.Host, behind.Host)
	for range 3 {
		r.send(t, r.newRecords(t, "k0", 4, model.Native)...)
	}
	r.world.Net.Cut(primary.Host, ahead.Host)
	r.startWrite(step{"", "alice", t.Name, pick(r.rng, []string{"sdk", "http"}), "replies"})
	r.world.Net.Reset(primary.Host) // what it has sent does not arrive later
	if victim := map[string]*world.Broker{"primary": primary, "follower": ahead}[s[3]]; victim != nil {
		r.world.PowerLoss(victim)
	} else if s[3] == "isolated" { // the primary can learn of the seal while it has unacknowledged writes
		r.startRoll(t)
		r.sleepUpTo(6 * time.Second)
	}
	r.world.Net.Heal()
	return ""
}

func (r *run) resetConnections(s step) string {
	r.faults.Wait()
	host := r.world.ClientHost
	if s[1] != "client" {
		host = r.pickBroker(s[1]).Host
	}
	r.strikeSoon(func() { r.world.Net.Reset(host) })
	return ""
}

func (r *run) breakDisk(s step) string {
	r.healBrokers()
	switch b := r.pickBroker(s[1]); s[2] {
	case "full":
		r.strikeSoon(func() { b.Data.SetFull(true) })
	case "raft-full":
		r.expectedErrors = append(r.expectedErrors, "the disk of the Raft log is full")
		r.strikeSoon(func() { b.Raft.SetFull(true) })
	case "failing":
		r.failedDisk = b
		r.expectedErrors = append(r.expectedErrors, "simulated disk failure")
		r.strikeSoon(func() { b.SetDiskFailing(true) })
	}
	return ""
}

// slowDisk delays each sync. An hour hangs the disk.
func (r *run) slowDisk(s step) string {
	if !world.IsExact() {
		return needsExact
	}
	r.heal(nil)
	b := r.pickBroker(s[1])
	delay, _ := time.ParseDuration(s[3])
	r.strikeSoon(func() { map[string]*world.Disk{"data": b.Data, "raft": b.Raft}[s[2]].SetDelay(delay) })
	return ""
}

// corruptReplica damages the first record of each uploaded segment on one broker.
func (r *run) corruptReplica(s step) string {
	if r.corrupted {
		return "another broker may still have damaged replicas"
	}
	r.heal(nil)
	r.flush(nil)
	disk := r.pickBroker(s[1]).Data
	r.expectedErrors = append(r.expectedErrors, "replica is damaged")
	r.corrupted = r.corruptText(disk, model.IDHeader)
	if !r.corrupted {
		return "the broker has no records"
	}
	return ""
}

func (r *run) breakBucket(s step) string {
	for _, b := range r.listBuckets() {
		b.Inject(memstore.Fault{Times: 8, Kind: map[string]memstore.FaultKind{
			"throttled": memstore.Throttle503, "failing": memstore.Internal500,
			"lost-replies": memstore.LostReply, "short-bodies": memstore.ShortBody,
		}[s[1]]})
	}
	return ""
}

// interruptBuckets writes and seals segments while all buckets are down.
func (r *run) interruptBuckets(s step) string {
	t := r.model.Topic(s[1])
	if r.recovered {
		segments := call(r, r.admin.ListSegments, &v1.ListSegmentsRequest{Topic: t.Name}).GetSegments()
		if slices.ContainsFunc(segments, func(s *v1.Segment) bool { return s.Object != nil && len(s.Replicas) == 0 }) {
			return "a write can need a segment whose replicas are lost" // tiering.md
		}
	}
	for _, b := range r.listBuckets() {
		b.Inject(memstore.Fault{Kind: memstore.Internal500})
		defer b.Heal()
	}
	for range 2 {
		r.send(t, r.newRecords(t, "k0", 4, model.Native)...)
		r.roll(s)
		r.wait(s[1:])
	}
	return ""
}

func (r *run) blankDisks(s step) string {
	r.heal(nil)
	r.awaitRedundancy()
	b := r.pickBroker(s[1])
	b.BlankDisks()
	b.Start()
	r.awaitRedundancy()
	return ""
}

func (r *run) addBroker(step) string {
	r.heal(nil)
	if len(r.cluster.Running()) >= maxBrokers {
		return "the cluster is large enough"
	}
	r.cluster.AddBroker(zoneNames[len(r.cluster.Brokers())%len(zoneNames)])
	return ""
}

func (r *run) removeBroker(s step) string {
	r.heal(nil)
	b := r.pickBroker(s[1])
	if len(r.cluster.Running()) == 3 {
		r.cluster.AddBroker(b.Zone)
		r.must(r.cluster.AwaitReady())
	}
	call(r, r.admin.SetBrokerState, &v1.SetBrokerStateRequest{Broker: b.ID().String(), State: "decommissioning"})
	r.await("the removal of "+b.Name, func(context.Context) error {
		if b.IsRunning() {
			return errNotYet
		}
		return nil
	})
	return ""
}

func (r *run) splitShard(step) string {
	_, err := try(r, r.admin.AddVnode, &v1.AddVnodeRequest{Nonce: r.uniqueName("nonce")})
	if err != nil && client.AsError("", err).Reason == v1.Reason_SPLIT_IN_PROGRESS {
		return "another split is in progress"
	}
	r.must(err)
	return ""
}

// moveToNewShard splits the shard that owns a topic's name, so that the new shard gets the name.
func (r *run) moveToNewShard(name string) {
	r.awaitShards()
	v, hash := r.findShard(name), metadata.HashName(name)
	token := fmt.Sprint(hash + (r.parseHash(v.Token)-hash)/2)
	call(r, r.admin.SplitVnode, &v1.SplitVnodeRequest{Vnode: &v.Id, Token: token, Nonce: r.uniqueName("nonce")})
	r.awaitShards()
}

// findShard returns the metadata shard that owns a topic's name.
func (r *run) findShard(name string) *v1.Vnode {
	all := call(r, r.admin.ListVnodes, &v1.ListVnodesRequest{}).GetVnodes()
	return all[slices.IndexFunc(all, func(v *v1.Vnode) bool {
		first := r.parseHash(v.FirstHash)
		return metadata.HashName(name)-first <= r.parseHash(v.Token)-first // an arc can wrap around
	})]
}

func (r *run) parseHash(text string) uint64 {
	hash, err := strconv.ParseUint(text, 0, 64)
	r.must(err)
	return hash
}

// cancelSplit races a split with its cancellation.
func (r *run) cancelSplit(s step) string {
	res, err := try(r, r.admin.SplitVnode, &v1.SplitVnodeRequest{Vnode: new(int32(0)), Nonce: r.uniqueName("nonce")})
	if err != nil && client.AsError("", err).Reason == v1.Reason_SPLIT_IN_PROGRESS {
		return "another split is in progress"
	}
	r.must(err)
	r.wait(s)
	_, err = try(r, r.admin.CancelVnodeSplit, &v1.CancelVnodeSplitRequest{Vnode: res.GetVnode().GetId()})
	if err != nil && client.AsError("", err).Reason == v1.Reason_CONFLICT {
		return "the split has gone too far"
	}
	r.must(err)
	return ""
}

func (r *run) awaitShards() {
	r.await("the end of a shard split", func(ctx context.Context) error {
		list, err := r.admin.ListVnodes(ctx, &v1.ListVnodesRequest{})
		if slices.ContainsFunc(list.GetVnodes(), func(v *v1.Vnode) bool { return v.State != v1.Vnode_ACTIVE }) {
			return fmt.Errorf("%v", list)
		}
		return err
	})
}

func (r *run) wait(s step) string {
	d, _ := time.ParseDuration(s[1])
	r.world.Sleep(d)
	return ""
}

// skipDay lets a hold end while all brokers are down, which costs no CPU time.
func (r *run) skipDay(step) string {
	r.faults.Wait()
	r.world.PowerLoss(r.cluster.Running()...)
	r.world.Sleep(model.HoldTime + time.Hour)
	r.cluster.Start()
	return r.heal(nil)
}
