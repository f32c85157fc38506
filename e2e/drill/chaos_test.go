package drill

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
)

var (
	chaosDuration = flag.Duration("chaos.duration", 0, "how long TestChaos injects faults; 0 skips it")
	chaosSeed     = flag.Uint64("chaos.seed", 0, "seed of the schedule; 0 picks one")
	chaosFaults   = flag.String("chaos.faults", "", "comma-separated faults to inject; empty means all")
)

const (
	// stallLimit tells "stuck" from "slow on a busy machine". The actual times
	// are reported, not asserted.
	stallLimit = 75 * time.Second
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
	admin    int               // index of the broker that last answered an administrative call
	uids     map[string]string // of topics, by name

	background sync.WaitGroup // everything that ends with the test
	writers    sync.WaitGroup
}

// TestChaos runs three brokers through a seeded schedule of overlapping faults
// and operations while several kinds of clients write and read. The seed fixes
// the schedule, but not the timing.
func TestChaos(t *testing.T) {
	inv.Covers(t, "INV-R17", "INV-R7", "INV-D1", "INV-D10", "INV-S8", "INV-S16", "INV-C5", "INV-C6", "INV-C15")
	inv.Covers(t, "INV-G1", "INV-G5", "INV-G10", "INV-G12", "INV-P1", "INV-P10", "INV-P11", "INV-H2")
	inv.Covers(t, "INV-M3", "INV-T19")
	if *chaosDuration == 0 {
		t.Skip("make chaos runs it")
	}
	selected := selectFaults(t, *chaosFaults)
	x := startChaos(t)
	stopWriters := x.startClients()
	x.awaitProgress("before the first fault", delays{})

	rng := rand.New(rand.NewPCG(x.seed, 0))
	nextFault := deal(rng, selected)
	nextOperation := deal(rng, operations)
	nextOverlap := deal(rng, overlaps)
	worst := map[string]delays{}
	// Every fault comes at least once, even if that takes longer.
	for began := time.Now(); !t.Failed() && (time.Since(began) < *chaosDuration || len(worst) < len(selected)); {
		f := nextFault()
		if worst[f.name] == nil {
			worst[f.name] = delays{}
		}
		faults := []fault{f}
		if other := nextOverlap(); other.inject != nil && other.name != f.name && (!f.allBrokers || other.noBroker) {
			faults = []fault{other, f}
		}
		duration := faultDuration
		if rng.IntN(6) == 0 && len(worst[f.name]) > 0 { // not the first time, to keep short runs short
			duration = longFault
		}
		for kind, d := range x.runRound(rng, faults, duration, nextOperation(), nextOperation()) {
			worst[f.name].raise(kind, d)
		}
	}
	summary := "longest wait until every range had made progress, by fault and client:"
	for _, name := range slices.Sorted(maps.Keys(worst)) {
		summary += fmt.Sprintf("\n%-16s %v", name, worst[name])
	}
	t.Log(summary)
	stopWriters()
	x.verifyTopics()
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

func startChaos(t *testing.T) *chaos {
	x := &chaos{network: newNetwork(t, 3), seed: *chaosSeed, uids: map[string]string{}}
	if x.seed == 0 {
		x.seed = 1 + rand.Uint64N(1e6)
	}
	t.Logf("make chaos DURATION=%v SEED=%d FAULTS=%s", *chaosDuration, x.seed, *chaosFaults)
	x.bucket = startBucketProxy(t)
	for _, b := range x.c.nodes {
		smallDisk(t, b, "600m")
		b.extra += fmt.Sprintf("bucket: %q\nfold_segments: 2\nfold_after: 1s\n", x.bucket.url)
		x.direct = append(x.direct, x.c.client(b))
	}
	x.c.start()
	x.updatePolicy(&v1.UpdatePolicyRequest{Settings: &v1.PolicySettings{
		SegmentMaxAge: durationpb.New(segmentAge), LocalRetentionMaxAge: maxAge(20 * time.Second),
	}})
	x.administer("create a policy", func(ctx context.Context, api adminAPI) error {
		_, err := api.CreatePolicy(ctx, &v1.CreatePolicyRequest{
			Name: expiringPolicy, Nonce: "chaos",
			Settings: &v1.PolicySettings{LocalRetentionMaxAge: maxAge(segmentAge)},
		})
		return err
	})
	x.administer("create a policy", func(ctx context.Context, api adminAPI) error {
		_, err := api.CreatePolicy(ctx, &v1.CreatePolicyRequest{
			Name: "two-replicas", Nonce: "chaos-2", Settings: &v1.PolicySettings{ReplicationFactor: new(int32(2))},
		})
		return err
	})
	for i, policy := range []string{"", "", "two-replicas", expiringPolicy} {
		h := newHistory(fmt.Sprintf("topic-%d", i), t.Errorf)
		x.createTopic(&v1.CreateTopicRequest{Name: h.topic, InitialRanges: 4, Policy: policy, Nonce: h.topic})
		x.topics = append(x.topics, h)
	}
	x.expiring = x.topics[len(x.topics)-1]
	x.expiring.expires = true
	x.recreateTopic(nil)
	return x
}

// runRound injects faults into one broker, requires progress while they last,
// and heals them. The operations start just before, or some seconds later.
func (x *chaos) runRound(rng *rand.Rand, faults []fault, duration time.Duration, ops ...operation) delays {
	order := rng.Perm(len(x.c.nodes))
	victim, peer, witness := x.c.nodes[order[0]], x.c.nodes[order[1]], x.c.nodes[order[2]]
	what := fmt.Sprintf("node %d (peer %d):", victim.number, peer.number)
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
	during := delays{}
	func() {
		for _, f := range faults {
			defer f.inject(x, target{victim, peer, witness, during})()
		}
		last := faults[len(faults)-1]
		for began := time.Now(); !last.allBrokers && time.Since(began) < duration; {
			x.awaitProgress("during "+what, during)
		}
		if last.halfWorking {
			x.awaitDiagnosis(victim, peer, witness)
		}
	}()
	after := delays{}
	x.awaitProgress("after "+what, after)
	<-operated
	for _, b := range x.c.nodes {
		b.await() // fails if it has crashed
	}
	x.c.awaitRecovery()
	if faults[len(faults)-1].moves {
		x.awaitMovedBrokers()
	}
	x.t.Logf("    during: %v; after: %.1fs", during, slices.Max(slices.Collect(maps.Values(after))).Seconds())
	return during
}

// delays are the longest waits for progress, by kind of client.
type delays map[string]time.Duration

func (d delays) raise(kind string, to time.Duration) { d[kind] = max(d[kind], to) }

func (d delays) String() string {
	var parts []string
	for _, kind := range slices.Sorted(maps.Keys(d)) {
		parts = append(parts, fmt.Sprintf("%s %4.1fs", kind, d[kind].Seconds()))
	}
	return strings.Join(parts, "  ")
}

// awaitProgress waits until, for every key, a record that is sent after this
// call is acknowledged and has reached every reader. Every range has a key.
func (x *chaos) awaitProgress(when string, waited delays) { x.awaitRecords(when, 1, waited) }

// awaitRecords waits for all that was sent, and for so many more of each key.
func (x *chaos) awaitRecords(when string, more int, waited delays) {
	goals := map[*history]map[string]int{}
	for _, h := range x.topics {
		goals[h] = h.planGoal(more)
	}
	for began := time.Now(); pause.For(x.t.Context(), 50*time.Millisecond) == nil; {
		var stuck []string
		for h, goal := range goals {
			for kind, keys := range h.findBehind(goal) {
				waited.raise(kind, time.Since(began))
				stuck = append(stuck, fmt.Sprintf("%s %s %v", h.topic, kind, keys))
			}
		}
		if len(stuck) == 0 {
			return
		}
		if time.Since(began) > stallLimit {
			slices.Sort(stuck)
			x.logBlockedRanges()
			x.t.Fatalf("no progress for %v %s:\n%s", stallLimit, when, strings.Join(stuck, "\n"))
		}
	}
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
	x.awaitRecords("at the end", 0, delays{})
	x.t.Logf("%d vnodes", len(x.awaitVnodes()))
	waitUntil(x.t, "segments are folded", func() bool {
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
