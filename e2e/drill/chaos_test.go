//go:build linux

package drill

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

var (
	chaosDuration = flag.Duration("chaos.duration", 0, "how long TestChaos injects faults; 0 skips it")
	chaosSeed     = flag.Uint64("chaos.seed", 0, "seed of the schedule; 0 picks one")
	chaosFaults   = flag.String("chaos.faults", "", "comma-separated faults to inject; empty means all")
	chaosTopology = flag.String("chaos.topology", "", "comma-separated zones, one per broker; empty means 3 brokers")
	chaosNoS3     = flag.Bool("chaos.no-s3", false, "use a directory as the bucket, which has no outages")
)

const (
	// waitTarget is the wait that the summary points out.
	waitTarget = 15 * time.Second
	// segmentAge and faultDuration make every range roll twice during a fault.
	segmentAge    = 4 * time.Second
	faultDuration = 10 * time.Second
	// longFault lets brokers count each other as absent, which changes their behavior.
	longFault = 40 * time.Second
	// untieredPolicy keeps segments open, and sealed ones on the brokers only.
	untieredPolicy = "untiered"
)

// chaos is one run of TestChaos.
type chaos struct {
	*network
	seed   uint64
	bucket *bucketProxy
	// busy has a load. idle is written only after it was read, because a write can heal a range.
	busy, idle *ledger
	pipeline   *pipeline // copies busy
	sdk        *client.Client
	// throttled excuses the pipeline. Its commits can then be slower than its input, so its lag has
	// no bound.
	throttled bool
}

// TestChaos runs a cluster under load through a seeded schedule of overlapping faults. The seed
// fixes the schedule, but not the timing. Features and their operations are left to e2e/sim.
func TestChaos(t *testing.T) {
	inv.Covers(t, "INV-R17", "INV-R7", "INV-D1", "INV-D10", "INV-S8", "INV-S16", "INV-S18", "INV-S19")
	inv.Covers(t, "INV-P1", "INV-T9", "INV-H2")
	if *chaosDuration == 0 {
		t.Skip("make chaos runs it")
	}
	selected := selectFaults(t, *chaosFaults, *chaosTopology != "")
	x := startChaos(t, parseTopology(t, *chaosTopology))
	endLoad := x.busy.startLoad(x.sdk, x.newSDK(1))
	x.pipeline = x.busy.startPipeline(x.newSDK(0), x.newSDK(2))
	x.checkIdle()
	x.awaitSettled(&outcome{})

	rng := rand.New(rand.NewPCG(x.seed, 0))
	nextFault := deal(rng, selected)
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
		worst[f.name] = x.runRound(rng, faults, duration).merge(worst[f.name])
	}
	summary := "longest wait until every range had made progress, by fault:"
	for _, name := range slices.Sorted(maps.Keys(worst)) {
		summary += fmt.Sprintf("\n%-16s %v", name, worst[name])
	}
	t.Log(summary)
	endLoad()
	x.pipeline.finish(x.sdk)
	x.idle.verify(x.sdk)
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
	x := &chaos{network: newNetwork(t, zones), seed: *chaosSeed}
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
		if len(x.zones) > 0 {
			b.ReplaceAfter, b.Slot = replaceAfter, b.Advertise
		}
	}
	x.startBrokers()
	x.sdk = x.newSDK(0)
	testcluster.Call(t, x.sdk.Admin().UpdatePolicy, &v1.UpdatePolicyRequest{Settings: &v1.PolicySettings{
		SegmentMaxAge:        durationpb.New(segmentAge),
		LocalRetentionMaxAge: &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(20 * time.Second)}},
	}})
	testcluster.Call(t, x.sdk.Admin().CreatePolicy, &v1.CreatePolicyRequest{
		Name: untieredPolicy, Nonce: untieredPolicy,
		Settings: &v1.PolicySettings{Tiering: new(false), SegmentMaxAge: durationpb.New(time.Hour)},
	})
	x.busy, x.idle = x.c.newLedger("busy", ledgerKeys, ""), x.c.newLedger("idle", ledgerKeys, untieredPolicy)
	return x
}

// newSDK returns a client with default settings that prefers one broker, and names its zone.
func (x *chaos) newSDK(n int) *client.Client {
	urls := x.c.URLs()
	cfg := client.Config{Servers: slices.Concat(urls[n:], urls[:n]), Zone: x.c.nodes[n].zone}
	return testcluster.OpenClient(x.t, cfg)
}

// runRound injects faults into one broker or zone, requires progress while they last, and heals
// them.
func (x *chaos) runRound(rng *rand.Rand, faults []fault, duration time.Duration) *outcome {
	at := x.pickTarget(rng)
	what := fmt.Sprintf("node %d%s (peer %d%s):", at.victim.Number, at.victim.zone, at.peer.Number, at.peer.zone)
	for _, f := range faults {
		what += " " + f.name
	}
	x.t.Logf("%s %s", time.Now().Format(time.TimeOnly), what)
	last := faults[len(faults)-1]
	func() {
		for _, f := range faults {
			defer f.inject(x, at)()
		}
		if last.allBrokers {
			return
		}
		began := time.Now()
		x.awaitProgress(at.outcome)
		for x.checkIdle(); time.Since(began) < duration; {
			x.awaitProgress(at.outcome)
		}
		if last.halfWorking {
			x.awaitDiagnosis(at.victim, at.peer, at.witness)
		}
	}()
	x.awaitSettled(at.outcome)
	after := &outcome{}
	x.awaitProgress(after)
	x.checkIdle()
	if last.moves {
		x.awaitMovedBrokers()
	}
	x.t.Logf("    during: %v; after: %.1fs", at.outcome, after.pipeline.Seconds())
	return at.outcome
}

func (x *chaos) awaitProgress(o *outcome) {
	x.t.Helper()
	write, read := x.busy.awaitProgress()
	o.merge(&outcome{write: write, read: read})
	if !x.throttled {
		o.pipeline = max(o.pipeline, read+x.pipeline.awaitProgress())
	}
}

// checkIdle reads the idle topic, and then writes to each of its ranges.
func (x *chaos) checkIdle() {
	x.t.Helper()
	x.idle.verify(x.sdk)
	var writers sync.WaitGroup
	for _, key := range x.idle.keys {
		writers.Go(func() { x.idle.write(x.sdk, key) })
	}
	writers.Wait()
}

// awaitSettled waits until every broker is ready. A cluster with zones must also report its full
// redundancy, no leftover ID, and that any zone can fail. The time counts from this call.
func (x *chaos) awaitSettled(o *outcome) {
	began := time.Now()
	x.c.awaitRecovery()
	if len(x.zones) == 0 {
		return
	}
	testwait.NoError(x.t, "the cluster has settled", func() error {
		status := x.c.status(x.c.nodes[0])
		c, i := status.GetCopies(), status.GetRedundancy().GetImprovable()
		if len(status.GetBrokers()) == len(x.c.nodes) && len(status.GetRedundancy().GetBrokers()) == len(x.c.nodes) &&
			c.GetShortSegments()+c.GetShortOpen()+i.GetRaftGroups()+i.GetRanges()+i.GetSealedSegments() == 0 &&
			toleratesAnyZoneFailure(status) {
			return nil
		}
		_ = pause.For(x.t.Context(), 500*time.Millisecond)
		return fmt.Errorf("the status is %v", status)
	})
	o.settling = max(o.settling, time.Since(began))
}

// outcome is what a round measured.
type outcome struct {
	write, read, pipeline time.Duration // the longest waits during the fault
	settling              time.Duration // from the end of the fault; 0 without zones
	catchUp               float64       // bytes sent per missing byte; 0 unless the fault measures it
}

// merge raises the figures of o to those of other, which may be nil, and returns o.
func (o *outcome) merge(other *outcome) *outcome {
	if other != nil {
		o.write, o.read = max(o.write, other.write), max(o.read, other.read)
		o.pipeline = max(o.pipeline, other.pipeline)
		o.settling, o.catchUp = max(o.settling, other.settling), max(o.catchUp, other.catchUp)
	}
	return o
}

func (o *outcome) String() string {
	text := fmt.Sprintf("write %4.1fs  read %4.1fs", o.write.Seconds(), o.read.Seconds())
	if o.pipeline > 0 {
		text += fmt.Sprintf("  pipeline %4.1fs", o.pipeline.Seconds())
	}
	if max(o.read, o.pipeline) > waitTarget {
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
