//go:build linux

package drill

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/malachilog/malachi/e2e/testcluster"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// longDrills reports whether long drills are enabled, as they are by `make drill`.
func longDrills() bool { return os.Getenv("LONG_DRILLS") != "" }

// skipUnlessLong skips a drill of a minute or more unless long drills are enabled.
func skipUnlessLong(t *testing.T) {
	t.Helper()
	if !longDrills() {
		t.Skip("a long drill: make drill NAME=" + strings.TrimPrefix(t.Name(), "Test"))
	}
}

// skipUnsupported skips a drill whose fault cannot be injected on this machine. With CI=true it
// fails.
func skipUnsupported(t *testing.T, what string, err error) {
	t.Helper()
	if os.Getenv("CI") == "true" {
		t.Fatalf("the fault cannot be injected: %s: %v", what, err)
	}
	t.Skipf("the fault cannot be injected here: %s: %v", what, err)
}

// network puts each broker into a network namespace of its own, joined by bridges, so that packets
// between two of them can be dropped while clients in this process reach all. Clients use a
// broker's fixed address. Brokers reach each other by name, at a second address that can move.
type network struct {
	t      *testing.T
	c      *cluster
	zones  []string // sorted; empty if the brokers have none
	cuts   int
	dns    *nameServer
	moving map[*node]string // each broker's second address
	spare  string           // a second address that no broker's name leads to
	holder *node            // the broker that has the spare address, if any
	moves  int
}

// subnet is 10.<x>.<y>.0/24, chosen per process so that concurrent runs do not collide.
func subnet() string { return fmt.Sprintf("10.%d.%d", 64+os.Getpid()>>8&63, os.Getpid()&255) }

// newNetwork configures a cluster with one broker for each element of zones, each in its own
// network namespace. An element may be empty.
func newNetwork(t *testing.T, zones []string) *network {
	t.Helper()
	w := &network{t: t, c: newEmptyCluster(t)}
	w.zones = slices.DeleteFunc(slices.Compact(slices.Sorted(slices.Values(zones))), func(z string) bool {
		return z == ""
	})
	w.moving, w.spare = map[*node]string{}, w.address(100)
	ip := func(args ...string) {
		t.Helper()
		w.configureHost(append([]string{"ip"}, args...)...)
	}
	t.Cleanup(func() {
		for i := range zones {
			_ = exec.Command("ip", "netns", "del", w.namespace(i+1)).Run() // its end of the veth goes with it
		}
	})
	w.connectZones()
	ip("addr", "add", subnet()+".254/24", "dev", w.bridgeOf(""))
	w.dns = startNameServer(t)
	for i, zone := range zones {
		ns, here := w.namespace(i+1), fmt.Sprintf("mv%d-%d", os.Getpid(), i+1)
		ip("netns", "add", ns)
		ip("link", "add", here, "type", "veth", "peer", "name", "eth0", "netns", ns)
		ip("link", "set", here, "master", w.bridgeOf(zone))
		ip("link", "set", here, "up")
		ip("-n", ns, "addr", "add", w.address(i+1)+"/24", "dev", "eth0")
		ip("-n", ns, "link", "set", "eth0", "up")
		ip("-n", ns, "link", "set", "lo", "up")
		ip("-n", ns, "neigh", "add", subnet()+".253", "lladdr", "02:00:00:00:00:01", "dev", "eth0")
		ip("-n", ns, "route", "add", "default", "via", subnet()+".253", "table", sinkTable)
		b := w.c.add()
		b.Insecure, b.Advertise, b.Host = true, fmt.Sprintf("node-%d.test", b.Number), w.address(b.Number)
		b.API, b.Ops, b.RPC, b.Raft, b.Gossip = "0.0.0.0:4040", "0.0.0.0:4041", "0.0.0.0:4042", "0.0.0.0:4043", "0.0.0.0:4044"
		b.zone = zone
		if zone != "" {
			b.Attributes = map[string]string{"zone": zone}
		}
		w.moving[b] = w.address(100 + b.Number)
		ip("-n", ns, "addr", "add", w.moving[b]+"/32", "dev", "eth0")
		w.dns.publish(b, w.address(b.Number), w.moving[b])
		w.setHostname(b)
	}
	testcluster.SetFounders(w.c.Brokers[:networkFounders]...)
	for _, b := range w.c.nodes[networkFounders:] {
		b.Join = w.c.nodes[0].Founders
	}
	return w
}

const networkFounders = 3

// startBrokers starts the founders before the others, so that they are the first voters.
func (w *network) startBrokers() {
	w.c.Start(w.c.Brokers[:networkFounders]...)
	for _, b := range w.c.nodes[networkFounders:] {
		b.Start()
	}
}

func (w *network) namespace(node int) string { return fmt.Sprintf("mn%d-%d", os.Getpid(), node) }
func (w *network) address(node int) string   { return fmt.Sprintf("%s.%d", subnet(), node) }

// ip runs the command of that name in a broker's namespace.
func (w *network) ip(b *node, args ...string) string {
	out, err := exec.Command("ip", append([]string{"-n", w.namespace(b.Number)}, args...)...).CombinedOutput()
	if err != nil {
		w.t.Fatalf("%v: ip %v: %v: %s", errNoFault, args, err, out)
	}
	return string(out)
}

// setHostname gives a broker a new hostname from its next start on.
func (w *network) setHostname(b *node) {
	w.moves++
	b.hostname = fmt.Sprintf("host-%d", w.moves)
	b.Wrap = []string{
		"ip", "netns", "exec", w.namespace(b.Number), "unshare", "--uts", "sh", "-ec",
		`hostname "$0"; mount --bind "$1" /etc/resolv.conf; shift; exec "$@"`, b.hostname, w.dns.resolvConf,
	}
}

// launchElsewhere starts a stopped broker with a new address and hostname, as an orchestrator does.
// DNS lags, and meanwhile leads to heir, which has taken over the old address.
func (w *network) launchElsewhere(b, heir *node) {
	old := w.moving[b]
	if w.holder != nil {
		w.ip(w.holder, "addr", "del", w.spare+"/32", "dev", "eth0")
	}
	w.ip(b, "addr", "del", old+"/32", "dev", "eth0")
	w.ip(b, "addr", "add", w.spare+"/32", "dev", "eth0")
	w.ip(heir, "addr", "add", old+"/32", "dev", "eth0")
	for _, o := range w.c.nodes {
		w.ip(o, "neigh", "flush", "dev", "eth0")
	}
	w.moving[b], w.spare, w.holder = w.spare, old, heir
	w.setHostname(b)
	before := w.dns.countOwnLookups(b)
	b.Launch()
	testwait.Until(w.t, "the broker looks up its stale name", func() bool { return w.dns.countOwnLookups(b) > before })
	_ = pause.For(w.t.Context(), dnsLag)
	w.dns.publish(b, w.address(b.Number), w.moving[b])
}

// dnsLag is how long a name stays stale after its broker has first looked it up.
const dnsLag = time.Second

// nameServer serves the brokers' names to the brokers and to this process.
type nameServer struct {
	resolvConf string // path

	mu      sync.Mutex
	records map[string]nameRecord // by name in wire format
}

type nameRecord struct {
	fixed, moving net.IP
	ownLookups    int
}

func startNameServer(t *testing.T) *nameServer {
	host := subnet() + ".254"
	conn, err := net.ListenPacket("udp", host+":53")
	if err != nil {
		skipUnsupported(t, "serve DNS", err)
	}
	s := &nameServer{resolvConf: filepath.Join(t.TempDir(), "resolv.conf"), records: map[string]nameRecord{}}
	if err := os.WriteFile(s.resolvConf, []byte("nameserver "+host+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	system := net.DefaultResolver
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) {
		return net.Dial("udp", host+":53")
	}}
	var serving sync.WaitGroup
	t.Cleanup(func() {
		_ = conn.Close()
		serving.Wait()
		net.DefaultResolver = system
	})
	serving.Go(func() {
		for query := make([]byte, 1500); ; {
			n, from, err := conn.ReadFrom(query)
			if err != nil {
				return
			}
			_, _ = conn.WriteTo(s.respond(query[:n], from.(*net.UDPAddr).IP), from)
		}
	})
	return s
}

func wireName(b *node) (name string) {
	for label := range strings.SplitSeq(b.Advertise, ".") {
		name += string(rune(len(label))) + label
	}
	return name
}

func (s *nameServer) publish(b *node, fixed, moving string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.records[wireName(b)] = nameRecord{fixed: net.ParseIP(fixed).To4(), moving: net.ParseIP(moving).To4()}
}

// countOwnLookups returns how often a broker has looked up its name since it was published.
func (s *nameServer) countOwnLookups(b *node) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.records[wireName(b)].ownLookups
}

// respond builds the response to a query (RFC 1035, section 4). It has only A records.
func (s *nameServer) respond(query []byte, from net.IP) []byte {
	const header, typeA = 12, "\x00\x01"
	name, rest, _ := strings.Cut(string(query[header:]), "\x00")
	out := append([]byte{query[0], query[1], 0x85, 0x80, 0, 1, 0, 0, 0, 0, 0, 0}, name+"\x00"+rest[:4]...)
	s.mu.Lock()
	defer s.mu.Unlock()
	r, known := s.records[name]
	if !known || rest[:2] != typeA {
		return out
	}
	ip := r.moving
	if from.Equal(r.fixed) {
		r.ownLookups++
		s.records[name] = r
	} else if from.String() == subnet()+".254" {
		ip = r.fixed
	}
	out[7] = 1 // one answer, for the name in the question, with a TTL of 0
	return append(append(out, 0xc0, header, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4), ip...)
}

// Ports of a broker in a namespace.
const (
	allPorts = "4040-4044"
	rpcPort  = "4042"
	raftPort = "4043"
)

// sinkTable routes to a neighbor that does not exist. Packets vanish without an
// error, which a blackhole route would give the sender.
const sinkTable = "9"

// route is the calls of one broker to some ports of another.
type route struct {
	from, to *node
	ports    string
}

// dropPackets cuts routes until heal is called. Clients still reach all brokers.
func (w *network) dropPackets(routes ...route) (heal func()) {
	w.cuts++
	priority := fmt.Sprint(w.cuts)    // cuts may overlap
	addresses := maps.Clone(w.moving) // a broker may move before the cut heals
	changeRules := func(verb string) {
		for _, r := range routes {
			w.ip(r.from, "rule", verb, "priority", priority, "to", addresses[r.to], "dport", r.ports,
				"table", sinkTable)
		}
	}
	changeRules("add")
	return func() {
		for _, r := range routes {
			port, _, _ := strings.Cut(r.ports, "-")
			got := w.ip(r.from, "route", "get", addresses[r.to], "ipproto", "tcp", "dport", port)
			if !strings.Contains(got, "table "+sinkTable) {
				w.t.Errorf("%v: the route is %s", errNoFault, got)
			}
		}
		changeRules("del")
	}
}

// smallDisk puts a broker's data directory on a file system of the given size.
func smallDisk(t *testing.T, b *node, size string) {
	t.Helper()
	if err := os.MkdirAll(b.Data, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := unix.Mount("tmpfs", b.Data, "tmpfs", 0, "size="+size); err != nil {
		skipUnsupported(t, "mount a small disk", err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(b.Data, unix.MNT_DETACH); err != nil {
			t.Errorf("unmount: %v", err)
		}
	})
}

// fill fills a broker's disk except for the given number of bytes. The returned function undoes it.
func fill(t *testing.T, b *node, leave uint64) (free func()) {
	t.Helper()
	var st unix.Statfs_t
	if err := unix.Statfs(b.Data, &st); err != nil {
		t.Fatal(err)
	}
	have := st.Bavail * uint64(st.Bsize)
	if have < leave {
		t.Fatalf("the fault did not happen: %d bytes are free", have)
	}
	name := filepath.Join(b.Data, "ballast")
	f, err := os.Create(name)
	if err == nil {
		err = unix.Fallocate(int(f.Fd()), 0, 0, int64(have-leave))
	}
	for more := leave; errors.Is(err, unix.ENOSPC) && more < have/2; more += leave {
		// The broker has taken some of it meanwhile.
		err = unix.Fallocate(int(f.Fd()), 0, 0, int64(have-leave-more))
	}
	if err != nil {
		t.Fatalf("the fault did not happen: %v", err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	return func() {
		if err := os.Remove(name); err != nil {
			t.Error(err)
		}
	}
}

// writes lists the system calls that modify a disk, excluding preallocation.
const writes = "pwrite64,fdatasync,fsync,sync_file_range"

// slow delays the given system calls of a broker until the returned function is called.
func slow(t *testing.T, b *node, calls string, micros int) (stop func()) {
	t.Helper()
	inject := fmt.Sprintf("inject=%s:delay_enter=%d", calls, micros)
	cmd := exec.Command("strace", "-f", "-q", "-o", "/dev/null", "-e", "trace="+calls, "-e", inject,
		"-p", fmt.Sprint(b.Process.Cmd.Process.Pid))
	if err := cmd.Start(); err != nil {
		skipUnsupported(t, "strace", err)
	}
	testwait.Until(t, "the tracer is attached", func() bool {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", b.Process.Cmd.Process.Pid))
		return err == nil && !strings.Contains(string(status), "TracerPid:\t0\n")
	})
	return func() {
		_ = cmd.Process.Signal(os.Interrupt)
		_ = cmd.Wait() // it ends by the signal
	}
}
