package drill

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testwait"
)

var (
	chaosDuration = flag.Duration("chaos.duration", 0, "how long TestChaos injects faults; 0 skips it")
	chaosSeed     = flag.Uint64("chaos.seed", 0, "seed of the schedule; 0 picks one")
	chaosFaults   = flag.String("chaos.faults", "", "comma-separated faults to inject; empty means all")
	chaosTopology = flag.String("chaos.topology", "", "comma-separated zones, one per broker; empty means 3 brokers")
	chaosNoS3     = flag.Bool("chaos.no-s3", false, "use a directory as the bucket, which has no outages")
)

const (
	// stallLimit tells "stuck" from "slow on a busy machine". The actual times
	// are reported, not asserted.
	stallLimit = 75 * time.Second
	// waitTarget is the wait that the summary points out.
	waitTarget = 15 * time.Second
	// segmentAge and faultDuration make every range roll twice during a fault.
	segmentAge    = 4 * time.Second
	faultDuration = 10 * time.Second
	// longFault lets brokers count each other as absent, which changes their behavior.
	longFault = 40 * time.Second
)

var someFolded = regexp.MustCompile(`(?m)^malachi_tier_folded(\{.*\})? [1-9]`)

// chaos is one run of TestChaos.
type chaos struct {
	*network
	seed     uint64
	bucket   *bucketProxy
	direct   []*client.Client // one per broker, for administrative calls
	topics   []*history
	expiring *history          // the one of topics that has retention
	laggard  *cursorReader     // of expiring; reads only after retention has passed it
	group    *view             // the consumer group on the first topic
	idle     idleTopic         // only with zones
	kafka    *kafkaLoad        // nil if the binary has no Kafka listener
	admin    atomic.Int32      // selects the broker that last answered an administrative call
	uids     map[string]string // of topics, by name
	// abandoned are the IDs of replaced brokers that no successor claims.
	abandoned []string

	background sync.WaitGroup // everything that ends with the test
	writers    sync.WaitGroup
}

// TestChaos runs a cluster through a seeded schedule of overlapping faults and
// operations while several kinds of clients write and read. The seed fixes the
// schedule, but not the timing.
//
// With a topology, every round must end in the settled state (INV-Z1), and the
// fault replace-all replaces every disk (INV-Z2).
func TestChaos(t *testing.T) {
	inv.Covers(t, "INV-R17", "INV-R7", "INV-D1", "INV-D10", "INV-S8", "INV-S16", "INV-C5", "INV-C6", "INV-C15")
	inv.Covers(t, "INV-G1", "INV-G5", "INV-G10", "INV-G12", "INV-P1", "INV-P10", "INV-P11", "INV-H2")
	inv.Covers(t, "INV-M3", "INV-T19", "INV-Z1", "INV-Z2", "INV-K2", "INV-K3")
	inv.Covers(t, "INV-W1", "INV-W2", "INV-W3", "INV-W4")
	if *chaosDuration == 0 {
		t.Skip("make chaos runs it")
	}
	x := startChaos(t, parseTopology(t, *chaosTopology))
	selected := selectFaults(t, *chaosFaults, *chaosTopology != "", x.kafka != nil)
	stopWriters := x.startClients()
	counters := x.startCounters()
	verifyCompacted := x.startCompacting()
	x.awaitProgress("before the first fault", delays{})
	x.awaitSettled("before the first fault", &outcome{})

	rng := rand.New(rand.NewPCG(x.seed, 0))
	nextFault := deal(rng, selected)
	nextOperation := deal(rng, operations)
	if x.kafka != nil {
		nextOperation = deal(rng, slices.Concat(operations, kafkaOperations))
	}
	nextOverlap := deal(rng, overlaps)
	worst := map[string]*outcome{}
	// Every fault comes at least once, even if that takes longer.
	for began := time.Now(); !t.Failed() && (time.Since(began) < *chaosDuration || len(worst) < len(selected)); {
		f := nextFault()
		faults := []fault{f}
		if other := nextOverlap(); f.admits(other) && !(*chaosNoS3 && other.name == bucketOutage.name) {
			faults = []fault{other, f}
		}
		duration := faultDuration
		if rng.IntN(6) == 0 && worst[f.name] != nil { // not the first time, to keep short runs short
			duration = longFault
		}
		worst[f.name] = x.runRound(rng, faults, duration, nextOperation(), nextOperation()).merge(worst[f.name])
	}
	summary := "longest wait until every range had made progress, by fault and client:"
	for _, name := range slices.Sorted(maps.Keys(worst)) {
		summary += fmt.Sprintf("\n%-16s %v", name, worst[name])
	}
	t.Log(summary)
	stopWriters()
	counters.verify(x.newSDK(0))
	verifyCompacted()
	x.verifyTopics()
	if x.kafka != nil {
		x.verifyPartitions()
	}
}

// deal returns the items in random order, and reshuffles after the last.
func deal[T any](rng *rand.Rand, items []T) func() T {
	var order []int
	return func() T {
		if len(order) == 0 {
			order = rng.Perm(len(items))
		}
		next := items[order[0]]
		order = order[1:]
		return next
	}
}

func startChaos(t *testing.T, zones []string) *chaos {
	x := &chaos{network: newNetwork(t, zones), seed: *chaosSeed, uids: map[string]string{}}
	if x.seed == 0 {
		x.seed = 1 + rand.Uint64N(1e6)
	}
	t.Logf("make chaos DURATION=%v SEED=%d TOPOLOGY=%s FAULTS=%s", *chaosDuration, x.seed, *chaosTopology, *chaosFaults)
	x.bucket = &bucketProxy{url: "dir:" + t.TempDir()}
	if !*chaosNoS3 {
		x.bucket = startBucketProxy(t)
	}
	for _, b := range x.c.nodes {
		smallDisk(t, b, "900m")
		b.Bucket, b.FoldSegments, b.FoldAfter = x.bucket.url, 2, time.Second
		x.direct = append(x.direct, x.c.client(b))
	}
	policies := []string{"", "", twoReplicasPolicy, expiringPolicy}
	if len(x.zones) > 0 {
		policies[0] = untieredPolicy
		hasSlots := x.acceptsSetting("slot: a")
		for _, b := range x.c.nodes {
			b.ReplaceAfter = replaceAfter
			if hasSlots {
				b.Slot = b.Advertise
			}
		}
	}
	if x.acceptsSetting("kafka: 127.0.0.1" + kafkaPort) {
		x.kafka = &kafkaLoad{}
		for _, b := range x.c.nodes {
			b.Kafka = "0.0.0.0" + kafkaPort
		}
	}
	x.startBrokers()
	x.updatePolicy(&v1.UpdatePolicyRequest{Settings: &v1.PolicySettings{
		SegmentMaxAge: durationpb.New(segmentAge), LocalRetentionMaxAge: maxAge(20 * time.Second), KeyIndex: new(true),
	}})
	x.createPolicy(expiringPolicy, &v1.PolicySettings{LocalRetentionMaxAge: maxAge(segmentAge)})
	x.createPolicy(twoReplicasPolicy, &v1.PolicySettings{ReplicationFactor: new(int32(2))})
	x.createPolicy(untieredPolicy, &v1.PolicySettings{Tiering: new(false), SegmentMaxAge: durationpb.New(time.Hour)})
	for i, policy := range policies {
		h := newHistory(fmt.Sprintf("topic-%d", i), t.Errorf)
		x.uids[h.topic] = x.createTopic(h.topic, 4, policy, h.topic)
		x.topics = append(x.topics, h)
	}
	x.expiring = x.topics[len(x.topics)-1]
	x.expiring.expires = true
	x.recreateTopic(nil)
	return x
}

// acceptsSetting reports false if the binary is from before a setting.
func (x *chaos) acceptsSetting(line string) bool {
	config := filepath.Join(x.t.TempDir(), "probe.yaml")
	if err := os.WriteFile(config, fmt.Appendf(nil, "data: %q\n%s\n", x.t.TempDir(), line), 0o600); err != nil {
		x.t.Fatal(err)
	}
	out, err := exec.Command(x.c.binary, "server", "--config", config, "--check").CombinedOutput()
	if err != nil {
		if !strings.Contains(string(out), "no such key") {
			x.t.Fatalf("check the setting %q: %v: %s", line, err, out)
		}
		x.t.Logf("the brokers run without %q", line)
	}
	return err == nil
}

// runRound injects faults into one broker or zone, requires progress while they
// last, and heals them. The operations start just before, or some seconds later.
func (x *chaos) runRound(rng *rand.Rand, faults []fault, duration time.Duration, ops ...operation) *outcome {
	x.renewIdleTopic()
	at := x.pickTarget(rng, &outcome{waited: delays{}})
	what := fmt.Sprintf("node %d%s (peer %d%s):", at.victim.Number, at.victim.zone, at.peer.Number, at.peer.zone)
	for _, f := range faults {
		what += " " + f.name
	}
	for _, op := range ops {
		what += ", " + op.name
	}
	x.t.Logf("%s %s", time.Now().Format(time.TimeOnly), what)
	operated := make(chan struct{})
	opRNG := rand.New(rand.NewPCG(rng.Uint64(), 0))
	x.background.Go(func() {
		defer close(operated)
		for i, op := range ops {
			_ = pause.For(x.t.Context(), time.Duration(int64(i)*opRNG.Int64N(int64(faultDuration/2))))
			op.run(x, opRNG)
		}
	})
	_ = pause.For(x.t.Context(), time.Duration(rng.IntN(30))*time.Millisecond)
	last := faults[len(faults)-1]
	func() {
		for _, f := range faults {
			defer f.inject(x, at)()
		}
		if last.allBrokers {
			return
		}
		began := time.Now()
		x.awaitAllRanges("during "+what, at.waited)
		for time.Since(began) < duration {
			x.awaitProgress("during "+what, at.waited)
		}
		if last.halfWorking {
			x.awaitDiagnosis(at.victim, at.peer, at.witness)
		}
	}()
	after := delays{}
	stopWatching := x.watchProgress("after "+what, after)
	x.awaitSettled("after "+what, at.outcome)
	stopWatching()
	<-operated
	x.c.awaitRecovery()
	if last.moves {
		x.awaitMovedBrokers()
	}
	x.t.Logf("    during: %v; after: %.1fs", at.outcome, after.longest().Seconds())
	return at.outcome
}

// outcome is what a round measured.
type outcome struct {
	waited   delays        // during the fault
	settling time.Duration // from the end of the fault; 0 without zones
	catchUp  float64       // bytes sent per missing byte; 0 unless the fault measures it
}

// merge raises the figures of o to those of other, which may be nil, and returns o.
func (o *outcome) merge(other *outcome) *outcome {
	if other != nil {
		for kind, d := range other.waited {
			o.waited.raise(kind, d)
		}
		o.settling, o.catchUp = max(o.settling, other.settling), max(o.catchUp, other.catchUp)
	}
	return o
}

func (o *outcome) String() string {
	text := o.waited.String()
	if o.waited.longest() > waitTarget {
		text += fmt.Sprintf("  (over the target of %v)", waitTarget)
	}
	if o.settling > 0 {
		text += fmt.Sprintf("  settled in %4.1fs", o.settling.Seconds())
	}
	if o.catchUp > 0 {
		text += fmt.Sprintf("  sent %.2f times the missing bytes", o.catchUp)
	}
	return text
}

// delays are the longest waits for progress, by kind of client.
type delays map[string]time.Duration

func (d delays) raise(kind string, to time.Duration) { d[kind] = max(d[kind], to) }

func (d delays) longest() (longest time.Duration) {
	for _, wait := range d {
		longest = max(longest, wait)
	}
	return longest
}

func (d delays) String() string {
	var parts []string
	for _, kind := range slices.Sorted(maps.Keys(d)) {
		parts = append(parts, fmt.Sprintf("%s %4.1fs", kind, d[kind].Seconds()))
	}
	return strings.Join(parts, "  ")
}

// awaitProgress waits until, for every key, a record that is sent after this
// call is acknowledged and has reached every reader. Every range has a key.
func (x *chaos) awaitProgress(when string, waited delays) { x.awaitGoals(when, x.planGoals(1), waited) }

// watchProgress repeats awaitProgress in the background, at least once. waited
// must not be used until stop has returned.
func (x *chaos) watchProgress(when string, waited delays) (stop func()) {
	var stopping atomic.Bool
	var watcher sync.WaitGroup
	watcher.Go(func() {
		for again := true; again; {
			again = x.reachGoals(when, x.planGoals(1), waited) && !stopping.Load()
		}
	})
	x.t.Cleanup(watcher.Wait)
	return func() {
		stopping.Store(true)
		watcher.Wait()
	}
}

// goals are the numbers of records to wait for, by topic and key.
type goals map[*history]map[string]int

// planGoals covers all that was sent, and so many more records of each key.
func (x *chaos) planGoals(more int) goals {
	all := goals{}
	for _, h := range x.topics {
		all[h] = h.planGoal(more)
	}
	return all
}

func (x *chaos) awaitGoals(when string, all goals, waited delays) {
	if !x.reachGoals(when, all, waited) {
		x.t.FailNow()
	}
}

// reachGoals reports whether the clients reached their goals. A stall fails the test.
func (x *chaos) reachGoals(when string, all goals, waited delays) bool {
	for began := time.Now(); pause.For(x.t.Context(), 50*time.Millisecond) == nil; {
		var stuck []string
		for h, goal := range all {
			for kind, keys := range h.findBehind(goal) {
				waited.raise(kind, time.Since(began))
				stuck = append(stuck, fmt.Sprintf("%s %s %v", h.topic, kind, keys))
			}
		}
		if len(stuck) == 0 {
			return true
		}
		if time.Since(began) > stallLimit {
			slices.Sort(stuck)
			x.logBlockedRanges()
			x.t.Errorf("no progress for %v %s:\n%s", stallLimit, when, strings.Join(stuck, "\n"))
			break
		}
	}
	return false
}

func (x *chaos) logBlockedRanges() {
	for i, s := range x.direct {
		ctx, cancel := context.WithTimeout(x.t.Context(), callTimeout)
		res, err := s.Admin().ListBlockedRanges(ctx, &v1.ListBlockedRangesRequest{})
		cancel()
		x.t.Logf("blocked ranges according to node %d: %v, %v", i+1, res, err)
	}
}

// verifyTopics runs after the writers have stopped. The live readers must reach
// the end, and a new one must find everything, by now mostly in the bucket and folded.
func (x *chaos) verifyTopics() {
	x.awaitGoals("at the end", x.planGoals(0), delays{})
	x.t.Logf("%d vnodes", len(x.awaitVnodes()))
	testwait.Until(x.t, "segments are folded", func() bool {
		return slices.ContainsFunc(x.c.nodes, func(b *node) bool { return hasMetric(b, someFolded) })
	})
	for _, h := range x.topics {
		if !h.expires {
			x.readToEnd(x.newCursorReader(h, "final reader"))
		}
		x.t.Logf("%s: %d records acknowledged", h.topic, h.countAcked())
	}
	if !x.group.hasCommitted() {
		x.t.Error("no commit of the consumer group succeeded")
	}
}
