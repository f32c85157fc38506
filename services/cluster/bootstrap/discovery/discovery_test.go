package discovery

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"go.uber.org/goleak"

	"github.com/malachilog/malachi/e2e/inv"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// memMarker is an in-memory marker; next is the cluster ID that a bootstrap generates.
type memMarker struct {
	mu      sync.Mutex
	cluster storage.ClusterID
	next    byte
	fail    error
}

func (m *memMarker) Cluster() storage.ClusterID {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.cluster
}

func (m *memMarker) Bootstrap() (storage.ClusterID, error) { return m.set(storage.ClusterID{m.next}) }
func (m *memMarker) Join(c storage.ClusterID) error        { _, err := m.set(c); return err }

func (m *memMarker) set(c storage.ClusterID) (storage.ClusterID, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.fail != nil {
		return storage.ClusterID{}, m.fail
	}
	m.cluster = c
	return c, nil
}

// members is an Admitter in memory.
type members struct {
	mu    sync.Mutex
	came  map[storage.BrokerID]Applicant
	fail  error
	known []Known
}

func (m *members) Admit(_ context.Context, n Applicant) (Admission, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.fail != nil {
		return Admission{}, m.fail
	}
	if m.came == nil {
		m.came = map[storage.BrokerID]Applicant{}
	}
	m.came[n.Broker] = n
	return Admission{Known: m.known}, nil
}

// peer is a broker that listens, with its service.
type peer struct {
	*Service
	marker *memMarker
	server *http.Server
	done   chan struct{}
}

func (p *peer) stop() {
	if p.server != nil {
		_ = p.server.Close()
		<-p.done
		p.server = nil
	}
}

func newPeer(t *testing.T, id storage.BrokerID, cfg Config, marker *memMarker) *peer {
	t.Helper()
	cfg.Self, cfg.Level, cfg.Every = id, storage.CurrentLevel, 10*time.Millisecond
	cfg.Expect = len(cfg.List)
	peers := rpc.NewPeers(nil, nil)
	s, err := New(cfg, Deps{Marker: marker, Dial: peers.At, Command: command})
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", cfg.RPC)
	if err != nil {
		t.Fatal(err)
	}
	p := &peer{Service: s, marker: marker, done: make(chan struct{})}
	p.server = &http.Server{Handler: rpc.PeerHandler(slog.New(slog.DiscardHandler), id, func(server *connect.Server) {
		intrav1connect.RegisterClusterServiceHandler(server, s)
	})}
	server := p.server
	go func() {
		defer close(p.done)
		_ = server.Serve(l)
	}()
	t.Cleanup(func() {
		p.stop()
		peers.Close()
	})
	return p
}

// noLeaks checks for leaked goroutines after all later cleanups have run.
func noLeaks(t *testing.T) {
	before := goleak.IgnoreCurrent()
	t.Cleanup(func() { goleak.VerifyNone(t, before) })
}

type settled struct {
	out Outcome
	err error
}

func (p *peer) settle(ctx context.Context) <-chan settled {
	ch := make(chan settled, 1)
	go func() {
		out, err := p.Discover(ctx)
		ch <- settled{out, err}
	}()
	return ch
}

func within(t *testing.T, d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), d)
	t.Cleanup(cancel)
	return ctx
}

func TestThreeBrokersBootstrapOneCluster(t *testing.T) {
	inv.Covers(t, "INV-M11")
	noLeaks(t)
	list := testport.Reserve(t, 3)
	ctx := within(t, 20*time.Second)
	admitted := &members{known: []Known{{Broker: 1, RPC: list[0], Raft: "r", Gossip: "g"}}}
	var peers []*peer
	var ends []<-chan settled
	for i := 2; i >= 0; i-- { // the lowest last: the others have to wait for it
		p := newPeer(t, storage.BrokerID(i+1), Config{
			RPC: list[i], Raft: "raft", Gossip: fmt.Sprint("gossip-", i), Attributes: map[string]string{"zone": "a"},
			List: []string{list[2], list[0], list[1]},
		}, &memMarker{next: byte(i + 1)})
		p.SetAdmitter(admitted)
		peers = append(peers, p)
		ends = append(ends, p.settle(ctx))
	}
	for i, end := range ends {
		got := <-end
		if got.err != nil || got.out.Cluster != (storage.ClusterID{1}) || got.out.Bootstrapped != (i == 2) {
			t.Fatalf("broker %s: %+v", peers[i].cfg.Self, got)
		}
		if i < 2 && (len(got.out.Known) != 1 || got.out.Known[0] != (Known{1, list[0], "r", "g"})) {
			t.Fatalf("known: %+v", got.out.Known)
		}
	}
	if n := admitted.came[3]; len(admitted.came) != 2 || n.RPC != list[2] || n.Raft != "raft" ||
		n.Gossip != "gossip-2" || n.Attributes["zone"] != "a" || n.Level != storage.CurrentLevel {
		t.Fatalf("admitted %+v", admitted.came)
	}
	if got := peers[0].GossipAddresses(ctx); !slices.Equal(got, []string{"gossip-0", "gossip-1"}) {
		t.Fatalf("gossip addresses %v", got)
	}
	// A second call returns immediately, from the marker.
	if out, err := peers[0].Discover(ctx); err != nil || out.Cluster != (storage.ClusterID{1}) || out.Bootstrapped {
		t.Fatalf("settled again: %+v, %v", out, err)
	}
	// The bootstrap broker returns with an empty disk and joins the existing cluster.
	peers[2].stop()
	p := newPeer(t, 9, Config{RPC: list[0], List: list}, &memMarker{next: 9})
	if got := <-p.settle(ctx); got.err != nil || got.out.Cluster != (storage.ClusterID{1}) || got.out.Bootstrapped {
		t.Fatalf("the wiped founder: %+v", got)
	}
}

func TestBootstrapWaitsForEveryListedBroker(t *testing.T) {
	inv.Covers(t, "INV-M11")
	list := testport.Reserve(t, 3)
	ctx := within(t, 500*time.Millisecond)
	a := newPeer(t, 1, Config{RPC: list[0], List: list}, &memMarker{next: 1})
	b := newPeer(t, 2, Config{RPC: list[1], List: list}, &memMarker{next: 2})
	for _, end := range []<-chan settled{a.settle(ctx), b.settle(ctx)} {
		if got := <-end; !errors.Is(got.err, context.DeadlineExceeded) ||
			!strings.Contains(got.err.Error(), "no response from "+list[2]+", so it is unknown") {
			t.Fatalf("without the third: %+v", got)
		}
	}
	if !a.marker.Cluster().IsZero() || !b.marker.Cluster().IsZero() {
		t.Fatal("a cluster was founded")
	}
}

func TestBrokerWithoutBootstrapSettingJoins(t *testing.T) {
	at := testport.Reserve(t, 2)
	ctx := within(t, 20*time.Second)
	seed := newPeer(t, 1, Config{RPC: at[0]}, &memMarker{})
	p := newPeer(t, 2, Config{RPC: at[1], Seeds: at[:1]}, &memMarker{next: 2})
	end := p.settle(ctx)
	hello := func() bool {
		res, err := p.Hello(ctx, nil)
		return err == nil && !res.GetWantsFounding() && len(res.GetClusterId()) == 0
	}
	if !hello() {
		t.Fatal("a broker without an order says that it has one")
	}
	// The seed has a cluster but no admitter, then a failing one, then a working one.
	if err := seed.marker.Join(storage.ClusterID{7}); err != nil {
		t.Fatal(err)
	}
	deny := &deniesOnce{tried: make(chan struct{}, 1)}
	seed.SetAdmitter(deny)
	select {
	case <-deny.tried:
	case <-ctx.Done():
		t.Fatal("it does not ask to be admitted")
	}
	select {
	case got := <-end:
		t.Fatalf("settled though it was not admitted: %+v", got)
	default:
	}
	seed.SetAdmitter(&members{})
	if got := <-end; got.err != nil || got.out.Cluster != (storage.ClusterID{7}) || got.out.Bootstrapped {
		t.Fatalf("got %+v, want to join cluster 7", got)
	}
}

type deniesOnce struct{ tried chan struct{} }

func (d *deniesOnce) Admit(context.Context, Applicant) (Admission, error) {
	select {
	case d.tried <- struct{}{}:
	default:
	}
	return Admission{}, fmt.Errorf("no quorum: %w", storage.ErrUnavailable)
}

func TestPermanentRejectionEndsDiscovery(t *testing.T) {
	at := testport.Reserve(t, 2)
	seed := newPeer(t, 1, Config{RPC: at[0]}, &memMarker{cluster: storage.ClusterID{7}})
	for _, cause := range []error{storage.ErrDataDirRefused, storage.ErrNewerFormat, storage.ErrInvalid} {
		seed.SetAdmitter(&members{fail: fmt.Errorf("broker 2 was removed: %w", cause)})
		p := newPeer(t, 2, Config{RPC: at[1], Seeds: at[:1]}, &memMarker{})
		got := <-p.settle(within(t, 10*time.Second))
		if !errors.Is(got.err, storage.ErrDataDirRefused) ||
			!strings.Contains(got.err.Error(), "broker 2 was removed") || !p.marker.Cluster().IsZero() {
			t.Fatalf("%v: got %+v, want ErrDataDirRefused, the text %q and IsZero", cause, got, "broker 2 was removed")
		}
		p.stop()
	}
	seed.SetAdmitter(&members{})
	broken := newPeer(t, 2, Config{RPC: at[1], Seeds: at[:1]}, &memMarker{fail: storage.ErrStorageFailed})
	if got := <-broken.settle(within(t, 10*time.Second)); !errors.Is(got.err, storage.ErrStorageFailed) {
		t.Fatalf("a marker that can't be written: %+v", got)
	}
}

func TestInitBootstrapsCluster(t *testing.T) {
	inv.Covers(t, "INV-M11")
	at := testport.Reserve(t, 4)
	ctx := within(t, 20*time.Second)
	order := func(p *peer, ignore bool) (*intrav1.InitResponse, error) {
		return intrav1connect.NewClusterServiceClient(p.deps.Dial(p.cfg.RPC)).Init(ctx,
			&intrav1.InitRequest{IgnoreUnreachable: ignore})
	}
	p := newPeer(t, 1, Config{RPC: at[0], Seeds: []string{at[0], at[1]}}, &memMarker{next: 1})
	if _, err := order(p, false); !errors.Is(rpc.PeerCallError(ctx, 1, err), storage.ErrUnavailable) {
		t.Fatalf("reported before the first check: %v", err)
	}
	end := p.settle(ctx)
	refused := func(p *peer, ignore bool, why string) {
		t.Helper()
		for { // a moment may pass before it looks for a cluster
			_, err := order(p, ignore)
			err = rpc.PeerCallError(ctx, 1, err)
			if errors.Is(err, storage.ErrUnavailable) && ctx.Err() == nil {
				continue
			}
			if !errors.Is(err, storage.ErrConflict) || !strings.Contains(err.Error(), why) {
				t.Fatalf("want %q: %v", why, err)
			}
			return
		}
	}
	refused(p, false, "no response from "+at[1])
	other := newPeer(t, 2, Config{RPC: at[1], List: []string{at[1], at[2]}}, &memMarker{})
	refused(p, true, at[1]+" is also set to bootstrap")
	other.stop()
	res, err := order(p, true)
	if err != nil || res.GetClusterId()[0] != 1 {
		t.Fatalf("got %v, %v; want cluster 1", res, err)
	}
	if got := <-end; got.err != nil || !got.out.Bootstrapped || got.out.Cluster != (storage.ClusterID{1}) {
		t.Fatalf("got %+v, want to bootstrap cluster 1", got)
	}
	refused(p, true, "belongs to cluster 01")
	p.SetAdmitter(&members{})
	late := newPeer(t, 3, Config{RPC: at[3], Seeds: at[:1]}, &memMarker{next: 3})
	end = late.settle(ctx)
	if got := <-end; got.err != nil || got.out.Bootstrapped || got.out.Cluster != (storage.ClusterID{1}) {
		t.Fatalf("got %+v, want to join cluster 1", got)
	}
}

// command is the operator's request in these tests.
func command(address string, ignore bool) string { return fmt.Sprint("found ", address, " ", ignore) }

// until waits for a broker to report a wait reason.
func (p *peer) until(t *testing.T, parts ...string) {
	t.Helper()
	testwait.NoError(t, fmt.Sprintf("the broker reports %q", parts), func() error {
		waits := p.Waits()
		if slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(waits, part) }) {
			return fmt.Errorf("it waits for: %s", waits)
		}
		return nil
	})
}

func TestOperatorCanBootstrapWithoutDeadBroker(t *testing.T) {
	inv.Covers(t, "INV-M11")
	list := testport.Reserve(t, 3)
	ctx := within(t, 20*time.Second)
	var peers []*peer
	var ends []<-chan settled
	for i := range 2 {
		p := newPeer(t, storage.BrokerID(i+1), Config{RPC: list[i], List: list}, &memMarker{next: byte(i + 1)})
		p.SetAdmitter(&members{})
		peers, ends = append(peers, p), append(ends, p.settle(ctx))
	}
	for _, p := range peers {
		p.until(t, "no response from "+list[2], command(list[0], true))
	}
	for _, c := range []struct {
		at     int
		ignore bool
		why    string
	}{{1, true, list[0] + ", the lowest address in founders, must bootstrap"}, {0, false, "--ignore-unreachable"}} {
		_, err := peers[c.at].Init(ctx, &intrav1.InitRequest{IgnoreUnreachable: c.ignore})
		if !errors.Is(err, storage.ErrConflict) || !strings.Contains(err.Error(), c.why) {
			t.Fatalf("want %q: %v", c.why, err)
		}
	}
	if _, err := peers[0].Init(ctx, &intrav1.InitRequest{IgnoreUnreachable: true}); err != nil {
		t.Fatal(err)
	}
	for i, end := range ends {
		if got := <-end; got.err != nil || got.out.Cluster != (storage.ClusterID{1}) ||
			got.out.Bootstrapped != (i == 0) {
			t.Fatalf("broker %d: %+v", i+1, got)
		}
	}
}

func TestWipedBootstrapBrokerWaitsAndRejoins(t *testing.T) {
	inv.Covers(t, "INV-M11", "INV-M15")
	at := testport.Reserve(t, 3)
	ctx := within(t, 20*time.Second)
	p := newPeer(t, 9, Config{RPC: at[0], Alone: true, Seeds: at}, &memMarker{next: 9})
	end := p.settle(ctx)
	p.until(t, "no response from "+at[1]+", "+at[2], command(at[0], true))
	newPeer(t, 2, Config{RPC: at[1]}, &memMarker{})              // never a member
	for strings.Contains(p.Waits(), at[1]) && ctx.Err() == nil { // until that has answered
		p.until(t, "no response from "+at[2])
	}
	newPeer(t, 3, Config{RPC: at[2]}, &memMarker{cluster: storage.ClusterID{7}}).SetAdmitter(&members{})
	if got := <-end; got.err != nil || got.out.Cluster != (storage.ClusterID{7}) || got.out.Bootstrapped ||
		got.out.At != at[2] {
		t.Fatalf("got %+v, want to join cluster 7 at %v", got, at[2])
	}
}

// A response from one of several hosts cannot prove that no cluster exists.
func TestSharedDNSNameAllowsJoinButNotBootstrap(t *testing.T) {
	inv.Covers(t, "INV-M11")
	at := testport.Reserve(t, 2)
	ctx := within(t, 20*time.Second)
	_, port, err := net.SplitHostPort(at[1])
	if err != nil {
		t.Fatal(err)
	}
	name := net.JoinHostPort("localhost", port)
	other := newPeer(t, 2, Config{RPC: at[1]}, &memMarker{})
	p := newPeer(t, 1, Config{RPC: at[0], Alone: true, Seeds: []string{name}}, &memMarker{next: 1})
	p.deps.Lookup = func(context.Context, string) ([]net.IPAddr, error) {
		return []net.IPAddr{{IP: net.IPv4(127, 0, 0, 1)}, {IP: net.IPv6loopback}, {IP: net.IPv4(127, 0, 0, 2)}}, nil
	}
	end := p.settle(ctx)
	testwait.Until(t, "it waits for the name or gives a result", func() bool {
		return len(end) > 0 || strings.Contains(p.Waits(), "all hosts named")
	})
	if len(end) > 0 {
		t.Fatalf("discovery ended with %+v before a cluster existed", <-end)
	}
	p.until(t, "all hosts named "+name, command(at[0], true))
	other.SetAdmitter(&members{})
	if err := other.marker.Join(storage.ClusterID{7}); err != nil {
		t.Fatal(err)
	}
	if got := <-end; got.err != nil || got.out.Cluster != (storage.ClusterID{7}) {
		t.Errorf("got %+v, want cluster 7", got)
	}
}

func TestClusterIsDiscoveredFromBucket(t *testing.T) {
	inv.Covers(t, "INV-M11", "INV-M15")
	at := testport.Reserve(t, 2)
	ctx := within(t, 20*time.Second)
	other := storage.ClusterID{7}
	founder := func(found []BucketCluster) *peer {
		p := newPeer(t, 9, Config{RPC: at[0], Alone: true}, &memMarker{next: 9})
		p.deps.ListBucketClusters = func(context.Context) ([]BucketCluster, error) { return found, nil }
		return p
	}
	for name, found := range map[string][]BucketCluster{
		"nothing": nil, "this broker alone": {{other, at[:1]}}, "an older build's cluster": {{Cluster: other}},
	} {
		p := founder(found)
		if got := <-p.settle(ctx); got.err != nil || !got.out.Bootstrapped || len(got.out.OtherClusters) != len(found) {
			t.Errorf("%s: got %+v, want a bootstrap that reports %d other clusters", name, got, len(found))
		}
		p.stop()
	}
	p := founder([]BucketCluster{{other, at}})
	end := p.settle(ctx)
	p.until(t, at[1]+" (in cluster "+other.String(), command(at[0], true))
	newPeer(t, 2, Config{RPC: at[1]}, &memMarker{cluster: other}).SetAdmitter(&members{})
	if got := <-end; got.err != nil || got.out.Cluster != other || got.out.Bootstrapped {
		t.Errorf("got %+v, want to join cluster %v", got, other)
	}
	p.stop()

	// The awaited broker has since registered another address.
	p = founder([]BucketCluster{{other, at[1:]}})
	p.bucketClusters = []BucketCluster{{other, testport.Reserve(t, 1)}}
	if out, v, err := p.runRound(ctx, nil); err != nil || out.Cluster != other {
		t.Errorf("got %+v, %+v, %v; want cluster %v", out, v, err, other)
	}
}

// TestBootstrapWaitsForBucket: only the bucket's return or an operator ends the wait.
func TestBootstrapWaitsForBucket(t *testing.T) {
	inv.Covers(t, "INV-M11")
	for _, order := range []*initRequest{nil, {done: make(chan initResponse, 1)}} {
		at := testport.Reserve(t, 1)[0]
		p := newPeer(t, 9, Config{RPC: at, Alone: true}, &memMarker{next: 9})
		fault := storage.ErrUnavailable
		p.deps.ListBucketClusters = func(context.Context) ([]BucketCluster, error) { return nil, fault }
		for range 2 {
			out, v, err := p.runRound(t.Context(), nil)
			if err != nil || out.Bootstrapped || !strings.Contains(p.explainWait(v), command(at, false)) {
				t.Fatalf("with an unreachable bucket: %+v, %+v, %v", out, v, err)
			}
		}
		if order == nil {
			fault = nil
		}
		if out, v, err := p.runRound(t.Context(), order); err != nil || !out.Bootstrapped {
			t.Errorf("manual %v: %+v, %v", order != nil, v, err)
		}
	}
}

func TestInitDetectsExistingCluster(t *testing.T) {
	inv.Covers(t, "INV-M11")
	at := testport.Reserve(t, 2)
	newPeer(t, 1, Config{RPC: at[0]}, &memMarker{cluster: storage.ClusterID{7}})
	p := newPeer(t, 2, Config{RPC: at[1], Seeds: at[:1]}, &memMarker{next: 2})
	o := &initRequest{done: make(chan initResponse, 1)}
	out, _, err := p.runRound(within(t, 10*time.Second), o)
	if end := <-o.done; err != nil || !out.Cluster.IsZero() || !errors.Is(end.err, storage.ErrConflict) ||
		!strings.Contains(end.err.Error(), "already exists at "+at[0]) {
		t.Fatalf("got %+v, %v, %+v; want no new cluster, and a conflict that names %s", out, err, end, at[0])
	}
	if st := p.localState(); st.Intent.wantsBootstrap() {
		t.Fatalf("the order outlived its round: %+v", st)
	}
}

func TestSeedsOfTwoClusters(t *testing.T) {
	self := LocalState{Broker: 1, Address: "a:1", Intent: Intent{Alone: true}}
	v := Decide(self, nil, []Response{
		{Asked: "b:1", Reached: true, Broker: 2, Cluster: storage.ClusterID{1}},
		{Asked: "c:1", Reached: true, Broker: 3, Cluster: storage.ClusterID{2}},
	})
	if v.Do != Wait || !strings.Contains(v.Why, "name brokers of one cluster") {
		t.Fatalf("got %+v, want to wait until the addresses name one cluster", v)
	}
}

func TestInvalidListsBlockBootstrap(t *testing.T) {
	inv.Covers(t, "INV-M11")
	list := []string{"a:1", "b:1"}
	self := LocalState{Broker: 1, Address: "a:1", Intent: Intent{List: list}}
	mine := ResponseOf("a:1", self)
	free := Response{Asked: "b:1", Reached: true, Broker: 2, Wants: true, List: list}
	if v := Decide(self, []Response{mine, free}, []Response{mine, free}); v.Do != Bootstrap {
		t.Fatalf("all is well, and it does not found: %+v", v)
	}
	change := func(f func(*Response)) []Response {
		a := free
		f(&a)
		return []Response{mine, a}
	}
	stranger := mine
	stranger.Broker = 5
	for why, answers := range map[string][]Response{
		"no response from b:1":                  {mine},
		"is about to join":                      change(func(a *Response) { a.Joining = true }),
		"different founders list: none":         change(func(a *Response) { a.List = nil }),
		"different founders list: b:1, c:1":     change(func(a *Response) { a.List = []string{"b:1", "c:1"} }),
		"are the same broker":                   change(func(a *Response) { a.Broker = 1 }),
		"responds at this broker's address":     {stranger, free},
		"no response from s:1":                  {mine, free, {Asked: "s:1"}},
		"s:1 is also set to bootstrap":          {mine, free, {Asked: "s:1", Reached: true, Broker: 9, Wants: true}},
		"a:1, the lowest address in founders, ": nil,
	} {
		from := self
		if answers == nil {
			from = LocalState{Broker: 2, Address: "b:1", Intent: Intent{List: list}}
			answers = []Response{mine, free}
		}
		if v := Decide(from, answers, answers); v.Do != Wait || !strings.Contains(v.Why, why) {
			t.Errorf("want %q: %+v", why, v)
		}
	}
}

func TestAllConfigErrorsAreReported(t *testing.T) {
	err := Config{RPC: "nowhere", Expect: 3, List: []string{"a:1", "a:1"}, Seeds: []string{"b:0"}, Every: -1}.Validate()
	for _, part := range []string{
		`"nowhere"`, `"b:0"`, "needs a broker id", "bootstrap-expect is 3 and its list has 2",
		"not include this broker's own", "twice", "negative",
	} {
		if !errors.Is(err, storage.ErrInvalid) || !strings.Contains(err.Error(), part) {
			t.Errorf("%q is not reported: %v", part, err)
		}
	}
}

func TestNewcomersAreBounded(t *testing.T) {
	at := testport.Reserve(t, 1)
	p := newPeer(t, 1, Config{RPC: at[0]}, &memMarker{cluster: storage.ClusterID{1}})
	came := &members{}
	p.SetAdmitter(came)
	many := map[string]string{}
	for i := range maxAttributes + 1 {
		many[fmt.Sprint(i)] = "x"
	}
	for name, req := range map[string]*intrav1.JoinRequest{
		"no id": {}, "attributes": {Broker: 1, Attributes: many},
		"address": {Broker: 1, RpcAddress: strings.Repeat("x", maxAddress+1)},
	} {
		if _, err := p.Join(t.Context(), req); !errors.Is(err, storage.ErrInvalid) &&
			!errors.Is(err, storage.ErrTooLarge) {
			t.Errorf("%s: got %v, want ErrInvalid or ErrTooLarge", name, err)
		}
	}
	if len(came.came) > 0 {
		t.Fatalf("admitted %v", came.came)
	}
}
