package scale

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/sim/world"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/tiering/objectstore"
)

var (
	firstSeed = flag.Uint64("sim.seed", 1, "the first seed")
	seeds     = flag.Int("sim.seeds", 1, "the number of consecutive seeds")
	runLarge  = flag.Bool("sim.large", false, "also run the tests with large clusters")
	showLogs  = flag.Bool("sim.logs", false, "print the brokers' logs")
)

const (
	// shrink divides the segment size, the split threshold and all write rates.
	shrink = 1024
	// The defaults of the product, at full scale.
	segmentBytes   = 256 << 20
	splitThreshold = 32 << 20 // bytes per second

	// megabyte is the unit of rates and sizes in tests.
	megabyte = 1e6
	// largeCluster is the number of brokers from which a test needs -sim.large, and gets one seed.
	largeCluster = 30
)

var zones = []string{"a", "b", "c"}

// options describes a cluster. The default is three brokers with one metadata shard and a bucket,
// and native clients.
type options struct {
	// brokers is the initial size. The first founders of them bootstrap the cluster, and the others
	// join it afterwards. By default, all are founders.
	brokers, founders int
	// shards is the number of metadata shards. The product's default of 16 takes more CPU time.
	shards int
	// kafka makes addTopic create partitioned topics, and use franz-go instead of the Go SDK.
	kafka    bool
	noBucket bool
	// configure, if not nil, adjusts the settings of each broker.
	configure func(*broker.Config)
	// expectedErrors are parts of the errors that brokers may log.
	expectedErrors []string
}

// rig is one run of a test: a cluster whose brokers have meters.
type rig struct {
	*world.World
	*world.Cluster
	t       *testing.T
	ctx     context.Context // ends with the test, before the world closes its clients
	seed    uint64
	options options
	loads   []*load
	workers sync.WaitGroup // the producers and consumers
	drives  sync.Map       // of *drive, by the broker's name
}

func skipIfShort(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
}

// simulate runs a test on a new cluster, once for each seed. The test also fails if a broker exits
// or logs an unexpected error, or if a write or a consumer fails.
func simulate(t *testing.T, o options, test func(*rig)) {
	runs := *seeds
	if o.brokers >= largeCluster {
		if !*runLarge {
			t.Skip("make scale LARGE=true runs it")
		}
		runs = 1
	}
	for seed := *firstSeed; seed < *firstSeed+uint64(runs); seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			if err := world.Run(t, seed, func(t *testing.T, w *world.World) {
				ctx, cancel := context.WithCancel(t.Context())
				r := &rig{World: w, t: t, ctx: ctx, seed: seed, options: o}
				defer r.workers.Wait()
				defer cancel()
				defer r.checkLogs()
				r.startCluster()
				test(r)
				for _, l := range r.loads {
					l.checkFailures()
				}
			}); err != nil {
				t.Error(err)
			}
		})
	}
}

func (r *rig) startCluster() {
	o := r.options
	r.SetHardware(world.Hardware{
		BucketLatency: 50 * time.Millisecond,
		DiskBytes:     1 << 40,
		WrapDisk:      r.wrapDisk,
		WrapBucket:    func(b objectstore.Bucket) objectstore.Bucket { return b },
	})
	configure := func(c *broker.Config) {
		c.Vnodes = cmp.Or(o.shards, 1)
		c.SegmentMaxBytes = segmentBytes / shrink
		if o.noBucket {
			c.Bucket = ""
		}
		if o.configure != nil {
			o.configure(c)
		}
	}
	size := cmp.Or(o.brokers, 3)
	founders := cmp.Or(o.founders, size)
	var err error
	r.Cluster, err = r.NewCluster(world.ClusterConfig{Brokers: founders, Zones: zones, Configure: configure})
	r.must(err)
	r.grow(size - founders)
	call(r, r.Client.Admin().UpdatePolicy, &v1.UpdatePolicyRequest{Settings: &v1.PolicySettings{
		SplitBytesPerSecond: &v1.MaxBytes{Bound: &v1.MaxBytes_Max{Max: splitThreshold / shrink}},
	}})
}

// grow starts n brokers together, in the zones in turn, and waits until they are ready.
func (r *rig) grow(n int) (added []*world.Broker) {
	r.t.Helper()
	for range n {
		added = append(added, r.AddBroker(zones[len(r.Brokers())%len(zones)]))
	}
	r.must(r.AwaitReady())
	return added
}

func (r *rig) checkLogs() {
	log := r.Logs(slog.LevelInfo)
	for _, e := range log {
		has := func(part string) bool { return strings.Contains(e.String(), part) }
		isError := e.Level >= slog.LevelError && e.Source != world.RaftLibrary
		if isError && !slices.ContainsFunc(r.options.expectedErrors, has) {
			r.t.Errorf("unexpected error: %v", e)
		}
		if *showLogs {
			r.t.Log(e)
		}
	}
}

func (r *rig) must(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

// call makes a request, and retries it after temporary errors.
func call[Request, Response any](
	r *rig, method func(context.Context, Request) (Response, error), request Request,
) Response {
	r.t.Helper()
	return testcluster.Call(r.t, method, request)
}

// timeUntil checks a condition after each step, and returns the time until it first held. The test
// ends if that takes longer than the limit.
func (r *rig) timeUntil(what string, step, limit time.Duration, holds func() bool) time.Duration {
	r.t.Helper()
	began := time.Now()
	for !holds() {
		if time.Since(began) >= limit {
			r.t.Fatalf("waited %v for %s, want at most %v", time.Since(began), what, limit)
		}
		r.Sleep(step)
	}
	return time.Since(began)
}

func (r *rig) readStatus() *v1.GetClusterStatusResponse {
	r.t.Helper()
	return call(r, r.Client.Admin().GetClusterStatus, &v1.GetClusterStatusRequest{})
}

// listSegments returns all segments of the topics. Their sizes are divided by shrink.
func (r *rig) listSegments(topics ...string) (all []*v1.Segment) {
	r.t.Helper()
	for _, topic := range topics {
		page := &v1.PageRequest{PageSize: 1000}
		for {
			res := call(r, r.Client.Admin().ListSegments, &v1.ListSegmentsRequest{Topic: topic, Page: page})
			all = append(all, res.GetSegments()...)
			page.PageToken = res.GetNextPageToken()
			if page.PageToken == "" {
				break
			}
		}
	}
	return all
}
