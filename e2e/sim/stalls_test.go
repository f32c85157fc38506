package sim

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/raft"
)

// stall is a fault under which any call may wait: a held operation, a Raft group without a quorum,
// or hung disks. It ends by itself, so a step that depends on it only waits. The first two last
// through the next fault of a broker.
type stall struct {
	until  time.Time
	end    func()
	holder *world.Broker // of a held operation, or nil
}

// measure returns how long a call has taken since the last stall. Any goroutine may call it.
func (r *run) measure(began time.Time) time.Duration {
	if s := r.stall.Load(); s != nil && s.until.After(began) {
		began = s.until
	}
	return time.Since(began)
}

func (r *run) isStalled() bool { return r.measure(time.Now()) < 0 }

func (r *run) isHolding() bool { return r.isStalled() && r.stall.Load().holder != nil }

func (r *run) endStall() {
	if s := r.stall.Load(); s != nil {
		s.end()
	}
	if r.isStalled() {
		r.stall.Store(&stall{until: time.Now(), end: func() {}})
	}
}

// startStall applies a fault for a duration, starting during the next step. If an operation is
// held, the fault starts immediately, and the operation continues into it.
func (r *run) startStall(duration string, apply func(on bool)) {
	delay := time.Duration(r.rng.Int64N(int64(15 * time.Millisecond)))
	if r.isHolding() {
		apply(true)
		r.endStall()
	}
	lasts, _ := time.ParseDuration(duration)
	strike := time.AfterFunc(delay, func() { apply(true) })
	heal := time.AfterFunc(lasts, func() { apply(false) })
	r.stall.Store(&stall{until: time.Now().Add(lasts), end: func() {
		strike.Stop()
		if heal.Stop() {
			apply(false)
		}
	}})
}

// loseQuorum silences the root group, a topic's metadata shard, or a shard by its number.
func (r *run) loseQuorum(s step) string {
	if !r.isHolding() {
		r.finishCalls()
	}
	group := raft.VnodeShard + uint64(number(s[1]))
	if t := r.model.Topic(s[1]); t != nil {
		group = raft.VnodeShard + uint64(r.findShard(t.Name).Id)
	} else if s[1] == "root" {
		group = raft.RootShard
	}
	r.startStall(s[2], func(on bool) {
		if on {
			r.world.SilenceRaftGroup(group)
		} else {
			r.world.SilenceRaftGroup(0)
		}
	})
	return ""
}

// hangDisks stops all data disks, so that writes time out and are stored afterwards.
func (r *run) hangDisks(s step) string {
	if !world.IsExact() {
		return needsExact
	}
	if !r.isHolding() {
		r.finishCalls()
	}
	r.startStall(s[1], func(on bool) {
		var delay time.Duration
		if on {
			delay = time.Hour
		}
		for _, b := range r.cluster.Brokers() {
			b.Data.SetDelay(delay)
		}
	})
	return ""
}

// operation is something that a step can hold.
type operation struct {
	// functions matches the code that does it. waits is about how often that waits.
	functions string
	waits     int
	// prepare returns a function that starts it without waiting for it, or nil if no topic suits.
	prepare func(*run, *model.Topic) (start func())
}

var operations = map[string]operation{
	"staging":      {`transactions\.\(\*Service\)\.Transact`, 16, (*run).prepareNativeCommit},
	"commit":       {`transactions\.\(\*publisher\)`, 16, (*run).prepareNativeCommit},
	"kafka-commit": {`transactions\.\(\*publisher\)`, 24, (*run).prepareKafkaCommit},
	"position":     {`transactions\.\(\*publisher\)\.StorePositions`, 6, (*run).preparePosition},
	"seal":         {`coordinator\.\(\*sealRun\)`, 24, (*run).prepareRoll},
	"open":         {`coordinator\.\(\*Coordinator\)\.(open|proposeOpen)`, 12, (*run).prepareRoll},
	"upload":       {`upload\.\(\*Service\)\.uploadOne`, 24, (*run).prepareRoll},
	"pass":         {`compactor\.\(\*pass\)`, 48, (*run).preparePass},
	"split":        {`coordinator\.\(\*Coordinator\)\.(replace|sealTogether)`, 24, (*run).prepareSplit},
	"restore":      {`restore\.\(\*Service\)\.Topic`, 96, (*run).prepareRestore},
}

// holdPoints is the number of choices for the wait at which an operation is held.
const holdPoints = 24

// hold starts an operation, and stops it at one of its waits while later steps run.
func (r *run) hold(s step) string {
	if !world.IsExact() {
		return needsExact
	}
	r.finishCalls()
	o := operations[s[1]]
	start := o.prepare(r, r.model.Topic(s[2]))
	if start == nil {
		return "no topic suits the operation"
	}
	const patience = 5 * time.Second
	duration, _ := time.ParseDuration(s[4])
	h := r.world.Hold(regexp.MustCompile(o.functions), number(s[3])*o.waits/holdPoints, duration)
	r.stall.Store(&stall{until: time.Now().Add(patience + duration), end: h.Release})
	start()
	select {
	case <-h.Reached:
		r.stall.Store(&stall{time.Now().Add(duration), h.Release, h.Broker})
		fmt.Printf(" (held %s on %s)", s[1], h.Broker.Name)
		return ""
	case <-time.After(patience):
		r.endStall()
		return "the operation has not reached that wait"
	}
}

// holdBriefly stops the next such operation at a random wait, if the toolchain can do that.
func (r *run) holdBriefly(o operation, duration time.Duration) (release func()) {
	if !world.IsExact() {
		return func() {}
	}
	return r.world.Hold(regexp.MustCompile(o.functions), r.rng.IntN(o.waits), duration).Release
}

func (r *run) prepareNativeCommit(t *model.Topic) func() {
	r.finishOwn("alice")
	return func() { r.startWrite(step{"", "alice", t.Name, "transact", "replies"}) }
}

func (r *run) prepareKafkaCommit(t *model.Topic) func() {
	r.stage(step{"", "bob", t.Name})
	return func() { r.end(step{"", "bob", "commit", "replies"}) }
}

func (r *run) preparePosition(t *model.Topic) func() {
	r.finishOwn("pipeline")
	r.send(t, r.newRecords(t, "k0", 4, model.Native)...)
	return func() { r.follow(step{"", t.Name, "pipeline"}) }
}

func (r *run) prepareRoll(t *model.Topic) func() {
	r.send(t, r.newRecords(t, "k0", 4, model.Native)...)
	return func() { r.startRoll(t) }
}

func (r *run) startRoll(t *model.Topic) {
	r.startCall("operator", "", func() {
		_, err := try(r, r.admin.RollTopic, &v1.RollTopicRequest{Topic: t.Name})
		r.must(ignoreNotFound(err))
	}, func() {})
}

func (r *run) preparePass(t *model.Topic) func() {
	if t = r.pickTopic(t.Name, func(t *model.Topic) bool { return t.Keeps().Compacts }); t == nil {
		return nil
	}
	r.send(t, r.newRecords(t, "k0", 8, model.Native)...)
	r.flush(nil)
	return func() { r.compact(step{"", t.Name}) }
}

// prepareSplit doubles the ranges of a topic, or merges them if there are several.
func (r *run) prepareSplit(t *model.Topic) func() {
	if t = r.pickTopic(t.Name, isElastic); t == nil {
		return nil
	}
	req := &v1.UpdateTopicRequest{Name: t.Name, Ranges: new(int32(2))}
	if r.describe(t).Topic.ActiveRanges == 2 {
		req.Ranges = new(int32(1))
	}
	return func() {
		r.startCall("operator", "recreate ranges split partitions", func() {
			call(r, r.admin.UpdateTopic, req)
		}, func() {})
	}
}

func (r *run) prepareRestore(t *model.Topic) func() {
	args, check := r.prepareCopy(t, model.EarlierCopy)
	const conflicts = reductions + "erase move-bucket adopt compaction tombstone-retention policy-bucket"
	attempts := 0
	attempt := func(ctx context.Context) error {
		attempts++
		result := r.cluster.RunCommand(ctx, args...)
		if attempts > 1 && strings.Contains(result.Stderr, "already exists") {
			return nil // an earlier attempt has made the copy, and the source has changed since then
		}
		if hasOnlyRisks(result) {
			return nil // writes have continued since the flush
		}
		return requireExitCode(args, result, false)
	}
	return func() {
		r.startCall("operator", conflicts, func() { r.must(r.retry("a held restore", commandTime, attempt)) }, check)
	}
}
