package sim

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/broker"
)

// callLimit is the SDKs' delivery timeout. A quorum is never down for long, so every operation must
// succeed within it, retries included.
const callLimit = 2 * time.Minute

var zoneNames = []string{"a", "b", "c"}

// run is the state of one script. Only the script's goroutine uses it, except as noted.
type run struct {
	site
	t     *testing.T
	world *world.World
	model *model.Cluster
	rng   *rand.Rand
	names int // for uniqueName

	faults         sync.WaitGroup // those that have yet to strike
	expectedErrors []string       // messages in the brokers' logs
	cursors        map[*model.Topic]string
	sources        []source
	checked        map[model.Reader]int // records
}

// site is the part of a run that a restore replaces.
type site struct {
	cluster  *world.Cluster
	client   *client.Client
	admin    malachiv1connect.AdminServiceClient
	bucket   *world.Bucket
	erasures []erasure
	// failedDisk is the broker whose disk fails, or nil.
	failedDisk *world.Broker
	corrupted  bool
}

// withoutWriter lists the kinds that no write can outlast.
var withoutWriter = []string{"restore", "recover", "day"}

func runScript(t *testing.T, w *world.World, s script) {
	r := &run{
		t: t, world: w, model: model.New(time.Now), rng: rand.New(rand.NewPCG(s.seed, 2)),
		cursors: map[*model.Topic]string{}, checked: map[model.Reader]int{},
	}
	defer r.printLogs()
	defer r.faults.Wait()
	r.startCluster(s.brokers)
	r.createFixtures()
	fmt.Printf("started %d brokers in %d zones\n", s.brokers, len(zoneNames))
	for i, step := range s.steps {
		fmt.Printf("step %2d  %s  %s", i+1, time.Now().UTC().Format("02T15:04:05.000"), step)
		awaitWriter := func() {}
		if !slices.Contains(withoutWriter, step[0]) {
			awaitWriter = r.startWriter()
		}
		if skipped := findKind(step[0]).do(r, step); skipped != "" {
			fmt.Print(": skipped, because ", skipped)
		}
		fmt.Println()
		awaitWriter()
		r.must(w.Err())
	}
	r.checkEnd()
}

func (r *run) startCluster(brokers int) {
	cluster, err := r.world.NewCluster(world.ClusterConfig{
		Name: r.uniqueName("c") + "b", Brokers: brokers, Zones: zoneNames,
		Configure: func(c *broker.Config) { c.SegmentMaxBytes, c.SegmentMaxAge = 64<<10, 15*time.Second },
	})
	r.must(err)
	sdk, err := cluster.NewClient(client.Config{Compression: "none"}) // so that files can be searched
	r.must(err)
	r.site = site{cluster: cluster, client: sdk, admin: sdk.Admin(), bucket: cluster.Bucket}
}

func (r *run) createFixtures() {
	for _, p := range []*v1.CreatePolicyRequest{
		{Name: "table", Settings: &v1.PolicySettings{KeyIndex: new(true), Compaction: new(true)}},
		{Name: "events", Settings: &v1.PolicySettings{KeyIndex: new(true)}},
		{Name: "forever", Settings: &v1.PolicySettings{
			Compaction: new(false), RetentionMaxAge: parseAge("off"), RetentionMaxBytes: parseBytes("off"),
		}},
	} {
		p.Nonce = p.Name
		call(r, r.admin.CreatePolicy, p)
		r.model.Policies[p.Name] = toModelPolicy(p.Settings)
	}
	r.create(model.Topic{Name: "t0", Policy: "default"})
	r.create(model.Topic{Name: "t1", Policy: "table"})
	r.create(model.Topic{Name: "t2", Policy: "events", Partitions: 2, Murmur2: true})
	r.create(model.Topic{Name: "busy", Policy: "forever"})
}

func (r *run) printLogs() {
	entries := r.world.Logs(slog.LevelInfo)
	if !*showLogs {
		entries = slices.DeleteFunc(entries, func(e world.LogEntry) bool {
			return !r.t.Failed() || e.Level < slog.LevelWarn || e.Source == world.RaftLibrary
		})
		entries = entries[max(0, len(entries)-10):]
	}
	for _, e := range entries {
		fmt.Println(e)
	}
}

// must ends the run if err is not nil.
func (r *run) must(err error) {
	if err == nil {
		return
	}
	if _, known := errors.AsType[*model.Violation](err); !known {
		err = model.Violate("failed", "%v", err)
	}
	fmt.Printf("\nVIOLATION %v\n", err)
	r.t.FailNow()
}

func (r *run) violate(kind, format string, args ...any) { r.must(model.Violate(kind, format, args...)) }

func (r *run) uniqueName(prefix string) string {
	r.names++
	return fmt.Sprint(prefix, r.names)
}

// newContext returns a context for one operation. Any goroutine may call it.
func (r *run) newContext() context.Context {
	ctx, cancel := context.WithTimeout(r.t.Context(), callLimit)
	r.t.Cleanup(cancel)
	return ctx
}

// errNotYet makes retry repeat an attempt.
var errNotYet = errors.New("not yet")

// retry repeats an attempt while its error is temporary, as a careful user would. It returns a
// final error.
func (r *run) retry(what string, attempt func(context.Context) error) error {
	for ctx := r.newContext(); ; r.world.Sleep(500 * time.Millisecond) {
		limited, cancel := context.WithTimeout(ctx, callLimit/3)
		err := attempt(limited)
		timedOut := limited.Err() != nil
		switch cancel(); {
		case err == nil:
			return nil
		case !timedOut && !isTemporary(err):
			return fmt.Errorf("%s: %w", what, err)
		}
		if deadline, _ := ctx.Deadline(); time.Until(deadline) <= time.Second {
			r.violate("slow", "%s has not succeeded within %v: %v", what, callLimit, err)
		}
	}
}

func isTemporary(err error) bool {
	if code, ok := errors.AsType[*kerr.Error](err); ok {
		return code.Retriable
	}
	return errors.Is(err, errNotYet) || client.AsError("", err).Temporary()
}

// try makes an RPC that may be refused.
func try[Q, R any](r *run, method func(context.Context, Q) (R, error), request Q) (response R, err error) {
	err = r.retry(fmt.Sprintf("%T", request), func(ctx context.Context) (err error) {
		response, err = method(ctx, request)
		return err
	})
	return response, err
}

// call makes an RPC that must succeed.
func call[Q, R any](r *run, method func(context.Context, Q) (R, error), request Q) R {
	response, err := try(r, method, request)
	r.must(err)
	return response
}

// command repeats a CLI command until its exit code is 0 or one of the accepted.
func (r *run) command(args []string, accepted ...int) {
	r.must(r.retry(step(args).String(), func(ctx context.Context) error {
		result := r.cluster.RunCommand(ctx, args...)
		if result.Err() != nil && !slices.Contains(accepted, result.ExitCode) {
			return fmt.Errorf("%w: %w\n%s", errNotYet, result.Err(), result.Stdout)
		}
		return ctx.Err() // an interrupted command can exit with 0
	}))
}

// number returns 0 for an argument such as "all".
func number(argument string) int {
	n, _ := strconv.Atoi(argument)
	return n
}
