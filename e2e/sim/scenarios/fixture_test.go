package scenarios

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/world"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/storage"
)

var (
	firstSeed = flag.Uint64("sim.seed", 1, "the first seed; 0 chooses a new one")
	seeds     = flag.Int("sim.seeds", 1, "the number of consecutive seeds")
	showLogs  = flag.Bool("sim.logs", false, "print the brokers' logs")
)

const (
	topic = "t"
	// callTimeout is for calls that are not retried.
	callTimeout = 4 * time.Second
)

var errNoFault = errors.New("the fault did not happen")

// setup describes a cluster. The default is three brokers without a bucket, slots or zones.
type setup struct {
	brokers       int
	zones         []string
	bucket, slots bool
	configure     func(*broker.Config)
	interceptJob  jobs.Interceptor
	readReplicas  func(context.Context) (int, error)
	level         storage.Level
	key           string // of the fixture's client and commands
}

// scenario is one run of a test.
type scenario struct {
	*world.World
	t    *testing.T
	ctx  context.Context // ends with the test, before the world closes its clients
	rng  *rand.Rand
	http *http.Client
	// expectedErrors are parts of the errors that brokers may log.
	expectedErrors []string
	// afterwards run outside the bubble, where time limits are real.
	afterwards []func(*testing.T)
	clusters   int
	// recovered permits gaps, since a recovery cannot know where the open segments ended.
	recovered bool
}

// fixture is a cluster in a scenario.
type fixture struct {
	*scenario
	*world.Cluster
}

func skipIfShort(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
}

// simulate runs a test once for each seed.
func simulate(t *testing.T, cluster setup, test func(*fixture)) {
	first := *firstSeed
	if first == 0 {
		first = 1 + rand.Uint64N(1e9)
	}
	for seed := first; seed < first+uint64(*seeds); seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			s := &scenario{rng: rand.New(rand.NewPCG(seed, 3))}
			if err := world.Run(t, seed, func(t *testing.T, w *world.World) {
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				s.World, s.t, s.ctx, s.http = w, t, ctx, w.HTTPClient()
				defer s.checkLogs()
				test(s.newCluster(cluster))
			}); err != nil {
				t.Error(err)
			}
			for _, check := range s.afterwards {
				check(t)
			}
		})
	}
}

func (s *scenario) newCluster(cfg setup) *fixture {
	s.clusters++
	c, err := s.NewCluster(world.ClusterConfig{
		Level: cfg.level, ReadReplicas: cfg.readReplicas, Key: cfg.key,
		Name: string(rune('a' + s.clusters)), Brokers: cfg.brokers, Zones: cfg.zones, InterceptJob: cfg.interceptJob,
		Configure: func(c *broker.Config) {
			if !cfg.bucket {
				c.Bucket = ""
			}
			if !cfg.slots {
				c.Slot = ""
			}
			if cfg.configure != nil {
				cfg.configure(c)
			}
		},
	})
	s.must(err)
	return &fixture{s, c}
}

func (s *scenario) checkLogs() {
	log := s.Logs(slog.LevelInfo)
	for _, e := range log {
		has := func(part string) bool { return strings.Contains(e.String(), part) }
		if e.Level >= slog.LevelError && e.Source != world.RaftLibrary && !slices.ContainsFunc(s.expectedErrors, has) {
			s.t.Errorf("unexpected error: %v", e)
		}
	}
	if !*showLogs {
		log = slices.DeleteFunc(log, func(e world.LogEntry) bool {
			return !s.t.Failed() || e.Source == world.RaftLibrary
		})
		log = log[max(0, len(log)-30):]
	}
	for _, e := range log {
		s.t.Log(e)
	}
}

// hasLogged reports whether a broker, or any if it is nil, has logged a text.
func (s *scenario) hasLogged(b *world.Broker, text string) bool {
	return slices.ContainsFunc(s.Logs(slog.LevelInfo), func(e world.LogEntry) bool {
		return (b == nil || e.Source == b.Name) && strings.Contains(e.Message+e.Details, text)
	})
}

func (s *scenario) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

// await polls until check returns nil. It polls rarely, because only that costs CPU time.
func (s *scenario) await(what string, check func() error) {
	s.t.Helper()
	testwait.NoError(s.t, what, func() error {
		s.t.Helper()
		s.must(s.Err())
		err := check()
		if err != nil {
			s.Sleep(400 * time.Millisecond)
		}
		return err
	})
}

func (s *scenario) until(what string, done func() bool) {
	s.t.Helper()
	s.await(what, func() error {
		if !done() {
			return errors.New("the condition is still false")
		}
		return nil
	})
}

// requireWithin asserts that something happens in a limited time. Unlike a timeout of until, its
// failure counts as a detected mutation, which is sound because the clock is simulated.
func (s *scenario) requireWithin(limit time.Duration, what string, done func() bool) {
	s.t.Helper()
	for began := time.Now(); !done(); s.Sleep(400 * time.Millisecond) {
		s.must(s.Err())
		if time.Since(began) > limit {
			s.t.Fatalf("after %v, it is still not true that %s", limit, what)
		}
	}
}

// within returns a context with a time limit. Any goroutine may call it.
func (s *scenario) within(limit time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(s.ctx, limit)
	time.AfterFunc(limit, cancel)
	return ctx
}

// call repeats an idempotent request while its error is temporary.
func call[Q, R any](f *fixture, method func(context.Context, Q) (R, error), request Q) R {
	f.t.Helper()
	return testcluster.Call(f.t, method, request)
}

func (f *fixture) admin() malachiv1connect.AdminServiceClient { return f.Client.Admin() }

// connectTo returns a connection to one broker that does not retry.
func (s *scenario) connectTo(b *world.Broker) *connect.Client {
	return connect.NewClient(connecthttp.NewTransport(s.http, b.URL()))
}

func (s *scenario) adminOf(b *world.Broker) malachiv1connect.AdminServiceClient {
	return malachiv1connect.NewAdminServiceClient(s.connectTo(b))
}

// newClient returns an SDK client that starts with the given brokers, or else with all.
func (f *fixture) newClient(brokers ...*world.Broker) *client.Client {
	var cfg client.Config
	for _, b := range brokers {
		cfg.Servers = append(cfg.Servers, b.URL())
	}
	sdk, err := f.NewClient(cfg)
	f.must(err)
	return sdk
}

// addStopped adds brokers without starting them, and tells f.Client about them.
func (f *fixture) addStopped(n int) (added []*world.Broker) {
	for range n {
		added = append(added, f.NewBroker(""))
	}
	f.Client = f.newClient()
	return added
}

// start starts brokers together, and waits until all running ones are ready.
func (f *fixture) start(brokers ...*world.Broker) {
	f.t.Helper()
	for _, b := range brokers {
		b.Start()
	}
	f.must(f.AwaitReady())
}

// getReadyz returns the response of /readyz as an error, unless it succeeds. Unlike Broker.Ready,
// it explains a start, and waits until the broker has replaced the predecessor in its slot.
func (s *scenario) getReadyz(b *world.Broker) error {
	res, err := s.http.Get("http://" + b.Config.Ops + "/readyz")
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if reason, _ := io.ReadAll(res.Body); res.StatusCode != http.StatusOK {
		return errors.New(string(reason))
	}
	return nil
}

// isolate cuts the links between two sets of brokers.
func (s *scenario) isolate(some, others []*world.Broker) {
	for _, a := range some {
		for _, b := range others {
			s.Net.Cut(a.Host, b.Host)
		}
	}
}

func without(all []*world.Broker, some ...*world.Broker) []*world.Broker {
	return slices.DeleteFunc(slices.Clone(all), func(b *world.Broker) bool { return slices.Contains(some, b) })
}

func idOf(b *world.Broker) string { return b.ID().String() }

// statusAt returns the cluster status according to one broker, or nil.
func (s *scenario) statusAt(b *world.Broker) *v1.GetClusterStatusResponse {
	status, _ := s.adminOf(b).GetClusterStatus(s.within(callTimeout), &v1.GetClusterStatusRequest{})
	return status
}

// describeBroker returns the entry of an ID in the cluster status, or nil.
func (f *fixture) describeBroker(id string) *v1.Broker {
	for _, b := range call(f, f.admin().GetClusterStatus, &v1.GetClusterStatusRequest{}).GetBrokers() {
		if b.GetId() == id {
			return b
		}
	}
	return nil
}

func (f *fixture) setState(id, state string) {
	f.t.Helper()
	call(f, f.admin().SetBrokerState, &v1.SetBrokerStateRequest{Broker: id, State: state})
}

func (f *fixture) createTopic(name string, ranges int32, policy string) {
	f.t.Helper()
	call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{
		Name: name, InitialRanges: ranges, Policy: policy, Nonce: fmt.Sprint(f.rng.Uint64()),
	})
}

func (f *fixture) deleteTopic() {
	f.t.Helper()
	uid := call(f, f.admin().DescribeTopic, &v1.DescribeTopicRequest{Name: topic}).GetTopic().GetUid()
	f.until("the topic is deleted", func() bool {
		_, err := f.admin().DeleteTopic(f.within(callTimeout), &v1.DeleteTopicRequest{Name: topic, Uid: uid})
		return err == nil || classify(err) == notFound // an earlier attempt succeeded
	})
}

func (f *fixture) createPolicy(name string, settings *v1.PolicySettings) {
	f.t.Helper()
	call(f, f.admin().CreatePolicy, &v1.CreatePolicyRequest{Name: name, Nonce: name, Settings: settings})
}

// setDefaults changes the default policy.
func (f *fixture) setDefaults(settings *v1.PolicySettings) {
	f.t.Helper()
	call(f, f.admin().UpdatePolicy, &v1.UpdatePolicyRequest{Settings: settings})
}

func (f *fixture) setReplicas(n int32) { f.setDefaults(&v1.PolicySettings{ReplicationFactor: &n}) }

func (f *fixture) setRanges(name string, n int32) {
	f.t.Helper()
	call(f, f.admin().UpdateTopic, &v1.UpdateTopicRequest{Name: name, Ranges: &n})
}

func maxAge(d time.Duration) *v1.MaxAge {
	return &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(d)}}
}

func (f *fixture) roll()  { call(f, f.admin().RollTopic, &v1.RollTopicRequest{Topic: topic}) }
func (f *fixture) flush() { call(f, f.admin().FlushTopic, &v1.FlushTopicRequest{Topic: topic}) }

// listSegments returns the segments of a topic that are in one of the given states.
func (f *fixture) listSegments(name string, states ...v1.Segment_State) []*v1.Segment {
	f.t.Helper()
	req := &v1.ListSegmentsRequest{Topic: name, Page: &v1.PageRequest{PageSize: 1000}}
	return slices.DeleteFunc(call(f, f.admin().ListSegments, req).GetSegments(), func(s *v1.Segment) bool {
		return !slices.Contains(states, s.GetState())
	})
}

// findPrimary returns the primary of one of a topic's open segments.
func (f *fixture) findPrimary(name string) (primary *world.Broker) {
	f.t.Helper()
	f.until("a running broker has an open segment", func() bool {
		open := f.listSegments(name, v1.Segment_OPEN)
		for _, b := range f.Running() {
			if len(open) > 0 && idOf(b) == open[0].GetReplicas()[0] {
				primary = b
			}
		}
		return primary != nil
	})
	return primary
}

// run runs a command that must succeed, and returns its output.
func (f *fixture) run(args ...string) string {
	f.t.Helper()
	result := f.RunCommand(f.within(world.Patience), args...)
	f.must(result.Err())
	return result.Stdout + result.Stderr
}

func text(s string) *v1.Payload { return &v1.Payload{Form: &v1.Payload_Text{Text: s}} }

// report fails the test, unless err is nil or the test is over. Any goroutine may call it.
func (s *scenario) report(err error) {
	s.t.Helper()
	if err != nil && s.ctx.Err() == nil {
		s.t.Error(err)
	}
}
