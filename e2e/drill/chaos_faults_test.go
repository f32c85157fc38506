//go:build linux

package drill

import (
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

// A fault leaves two brokers healthy. inject or heal fails the test unless it
// has evidence that the fault took effect.
type fault struct {
	name   string
	inject func(*chaos, target) (heal func())

	halfWorking bool // the broker still answers clients, and must show as unhealthy
	allBrokers  bool // it can visit any broker, and is over when inject returns
	moves       bool // brokers restart with a new address and hostname
	noBroker    bool
	alone       bool // no other fault overlaps it
}

// target is where a round's faults strike.
type target struct {
	victim, peer, witness *node // in different zones, if there are any
	*outcome
}

var (
	fullDisk     = fault{name: "full-disk", inject: (*chaos).fillDisk}
	cutLink      = fault{name: "cut-link", inject: cutPorts(allPorts), halfWorking: true}
	bucketOutage = fault{name: "bucket-outage", inject: (*chaos).stopBucket, noBroker: true}

	faults = []fault{
		{name: "kill", inject: (*chaos).killBroker, moves: true},
		{name: "pause", inject: (*chaos).pauseBroker},
		{name: "hung-disk", inject: (*chaos).hangDisk, halfWorking: true},
		{name: "isolate", inject: partition(allPorts, allPorts), halfWorking: true},
		{name: "no-calls-out", inject: partition(allPorts, ""), halfWorking: true},
		{name: "no-calls-in", inject: partition("", allPorts), halfWorking: true},
		{name: "no-rpc-out", inject: partition(rpcPort, ""), halfWorking: true},
		{name: "cut-raft-link", inject: cutPorts(raftPort), halfWorking: true},
		{name: "rolling-restart", inject: (*chaos).restartBrokers, allBrokers: true, moves: true},
		fullDisk,
		cutLink,
	}
	// overlaps are added to a round's fault. The empty ones leave it alone.
	overlaps = []fault{bucketOutage, bucketOutage, fullDisk, cutLink, {}, {}, {}}
)

func selectFaults(t *testing.T, names string, withZones bool) (selected []fault) {
	known := faults
	if withZones {
		known = slices.Concat(faults, zoneFaults)
	}
	if names == "" {
		return known
	}
	for _, name := range slices.Compact(slices.Sorted(strings.SplitSeq(names, ","))) {
		i := slices.IndexFunc(known, func(f fault) bool { return f.name == name })
		if i < 0 {
			t.Fatalf("unknown fault %q: chaos_faults_test.go lists them, and chaos_zones_test.go those that "+
				"need a TOPOLOGY", name)
		}
		selected = append(selected, known[i])
	}
	return selected
}

// admits reports whether other may overlap f.
func (f fault) admits(other fault) bool {
	return other.inject != nil && other.name != f.name && !f.alone && (!f.allBrokers || other.noBroker)
}

// pickTarget picks three brokers at random.
func (x *chaos) pickTarget(rng *rand.Rand) target {
	var picked []*node
	for _, i := range rng.Perm(len(x.c.nodes)) {
		b := x.c.nodes[i]
		if b.zone == "" || !slices.ContainsFunc(picked, func(p *node) bool { return p.zone == b.zone }) {
			picked = append(picked, b)
		}
	}
	return target{picked[0], picked[1], picked[2], &outcome{}}
}

func (x *chaos) killBroker(at target) func() {
	at.victim.Kill()
	return func() { x.launchElsewhere(at.victim, at.witness) }
}

func (x *chaos) pauseBroker(at target) func() {
	at.victim.Signal(syscall.SIGSTOP)
	testwait.Until(x.t, "the broker is paused", func() bool {
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", at.victim.Process.Cmd.Process.Pid))
		return err == nil && strings.Contains(string(stat), ") T ")
	})
	return func() { at.victim.Signal(syscall.SIGCONT) }
}

func (x *chaos) restartBrokers(at target) func() {
	for i, b := range x.c.nodes {
		b.Stop()
		x.awaitProgress(at.outcome)
		x.launchElsewhere(b, x.c.nodes[(i+1)%len(x.c.nodes)])
		b.Await()
	}
	return func() {}
}

// awaitMovedBrokers requires that brokers have settled at their new addresses. Writes continue
// without gossip, but a broker that gossip cannot reach distrusts its clock and stops retention.
func (x *chaos) awaitMovedBrokers() {
	for _, b := range x.c.nodes {
		if _, err := os.Stat(filepath.Join(b.Data, "raft", b.hostname)); err != nil {
			x.t.Errorf("%v: node %d has not adopted its hostname: %v", errNoFault, b.Number, err)
		}
		testwait.Until(
			x.t,
			fmt.Sprintf("node %d trusts its clock", b.Number),
			func() bool { return hasMetric(b, trustedClock) },
		)
	}
}

func hasMetric(b *node, sample *regexp.Regexp) bool {
	res, err := (&http.Client{Timeout: callTimeout}).Get(b.OpsURL() + "/metrics")
	if err != nil {
		return false
	}
	defer res.Body.Close()
	text, _ := io.ReadAll(res.Body)
	return sample.Match(text)
}

var trustedClock = regexp.MustCompile(`(?m)^malachi_clock_trusted_ratio(\{.*\})? 1$`)

// hangDisk blocks the system calls that change a disk. Unlike a frozen file
// system, that cannot outlive the test.
func (x *chaos) hangDisk(at target) func() {
	resume := slow(x.t, at.victim, writes+",syncfs,fallocate,ftruncate,mkdirat,unlinkat,renameat", 600_000_000)
	return func() {
		defer resume()
		threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/syscall", at.victim.Process.Cmd.Process.Pid))
		if !slices.ContainsFunc(threads, func(path string) bool {
			text, _ := os.ReadFile(path)
			call := -1
			_, _ = fmt.Sscan(string(text), &call)
			return call == syscall.SYS_PWRITE64 || call == syscall.SYS_FDATASYNC || call == syscall.SYS_FSYNC
		}) {
			x.t.Errorf("%v: no thread waits for the disk", errNoFault)
		}
	}
}

func (x *chaos) fillDisk(at target) func() {
	free := fill(x.t, at.victim, 16<<20)
	testwait.Until(x.t, "the broker reports a full disk", func() bool {
		return slices.ContainsFunc(x.c.status(at.victim).GetBrokers(), func(b *v1.Broker) bool {
			return b.GetId() == at.victim.ID && b.GetState() == "disk_full"
		})
	})
	return free
}

// cutPorts drops the calls between the victim and its peer, in both directions.
func cutPorts(ports string) func(*chaos, target) func() {
	return func(x *chaos, at target) func() {
		return x.dropPackets(route{at.victim, at.peer, ports}, route{at.peer, at.victim, ports})
	}
}

// partition drops the victim's calls to the other brokers' ports out, and their
// calls to its ports in.
func partition(out, in string) func(*chaos, target) func() {
	return func(x *chaos, at target) func() {
		var routes []route
		for _, b := range x.c.nodes {
			routes = append(routes, route{at.victim, b, out}, route{b, at.victim, in})
		}
		return x.dropPackets(slices.DeleteFunc(routes, func(r route) bool {
			return r.from == r.to || r.ports == ""
		})...)
	}
}

// bucketProxy makes an S3 server reachable from the brokers' namespaces.
type bucketProxy struct {
	url     string
	outage  atomic.Pointer[chan struct{}] // closed when it ends; nil without one
	refused atomic.Int64
}

func startBucketProxy(t *testing.T) *bucketProxy {
	gateway := objecttest.StartGateway(t)
	gateway.Environment(t)
	backend, err := url.Parse(gateway.URL)
	if err != nil {
		t.Fatal(err)
	}
	listener, err := net.Listen("tcp", subnet()+".254:0")
	if err != nil {
		t.Fatal(err)
	}
	p := &bucketProxy{}
	forward := httputil.NewSingleHostReverseProxy(backend)
	forward.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, _ error) {
		w.WriteHeader(http.StatusBadGateway)
	}
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		outage := p.outage.Load()
		if outage == nil {
			forward.ServeHTTP(w, r)
			return
		}
		if p.refused.Add(1)%2 == 0 { // every other request hangs
			<-*outage
		}
		w.WriteHeader(http.StatusServiceUnavailable)
	})
	server := &httptest.Server{Listener: listener, Config: &http.Server{Handler: handler}}
	server.Start()
	t.Cleanup(server.Close)
	p.url = strings.Replace(gateway.BucketURL(t), gateway.URL, server.URL, 1)
	return p
}

func (x *chaos) stopBucket(target) func() {
	outage := make(chan struct{})
	before := x.bucket.refused.Load()
	x.bucket.outage.Store(&outage)
	return func() {
		defer close(outage)
		defer x.bucket.outage.Store(nil)
		testwait.Until(
			x.t,
			"a broker runs into the bucket outage",
			func() bool { return x.bucket.refused.Load() > before },
		)
	}
}
