package drill

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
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

// network puts each broker into a network namespace of its own, joined by a bridge, so that packets
// between two of them can be dropped while clients in this process reach all.
type network struct {
	t      *testing.T
	c      *cluster
	bridge string
	cuts   int
}

// subnet is 10.<x>.<y>.0/24, chosen per process so that concurrent runs do not collide.
func subnet() string { return fmt.Sprintf("10.%d.%d", 64+os.Getpid()>>8&63, os.Getpid()&255) }

// newNetwork configures a cluster of n brokers, each in its own network namespace.
func newNetwork(t *testing.T, n int) *network {
	t.Helper()
	bin, err := binary()
	if err != nil {
		t.Fatal(err)
	}
	w := &network{t: t, c: &cluster{t: t, binary: bin}, bridge: fmt.Sprintf("mb%d", os.Getpid())}
	ip := func(args ...string) {
		t.Helper()
		if out, err := exec.Command("ip", args...).CombinedOutput(); err != nil {
			skipUnsupported(t, "ip "+strings.Join(args, " "), fmt.Errorf("%w: %s", err, out))
		}
	}
	t.Cleanup(func() {
		for i := range n {
			_ = exec.Command("ip", "netns", "del", w.namespace(i+1)).Run() // its end of the veth goes with it
		}
		_ = exec.Command("ip", "link", "del", w.bridge).Run()
	})
	ip("link", "add", w.bridge, "type", "bridge")
	ip("addr", "add", subnet()+".254/24", "dev", w.bridge)
	ip("link", "set", w.bridge, "up")
	for i := range n {
		ns, here := w.namespace(i+1), fmt.Sprintf("mv%d-%d", os.Getpid(), i+1)
		ip("netns", "add", ns)
		ip("link", "add", here, "type", "veth", "peer", "name", "eth0", "netns", ns)
		ip("link", "set", here, "master", w.bridge)
		ip("link", "set", here, "up")
		ip("-n", ns, "addr", "add", w.address(i+1)+"/24", "dev", "eth0")
		ip("-n", ns, "link", "set", "eth0", "up")
		ip("-n", ns, "link", "set", "lo", "up")
		ip("-n", ns, "neigh", "add", subnet()+".253", "lladdr", "02:00:00:00:00:01", "dev", "eth0")
		ip("-n", ns, "route", "add", "default", "via", subnet()+".253", "table", sinkTable)
		b := w.c.add("insecure: true\n")
		b.wrap = []string{"ip", "netns", "exec", ns}
		for k := range b.ports {
			b.ports[k] = fmt.Sprintf("%s:%d", w.address(i+1), 4040+k)
		}
	}
	t.Cleanup(w.c.end)
	w.c.setFounders()
	return w
}

func (w *network) namespace(node int) string { return fmt.Sprintf("mn%d-%d", os.Getpid(), node) }
func (w *network) address(node int) string   { return fmt.Sprintf("%s.%d", subnet(), node) }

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
	priority := fmt.Sprint(w.cuts) // cuts may overlap
	ip := func(r route, args ...string) string {
		out, err := exec.Command("ip", append([]string{"-n", w.namespace(r.from.number)}, args...)...).CombinedOutput()
		if err != nil {
			w.t.Fatalf("%v: ip %v: %v: %s", errNoFault, args, err, out)
		}
		return string(out)
	}
	changeRules := func(verb string) {
		for _, r := range routes {
			ip(r, "rule", verb, "priority", priority, "to", w.address(r.to.number), "dport", r.ports,
				"table", sinkTable)
		}
	}
	changeRules("add")
	return func() {
		for _, r := range routes {
			port, _, _ := strings.Cut(r.ports, "-")
			got := ip(r, "route", "get", w.address(r.to.number), "ipproto", "tcp", "dport", port)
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
	if err := os.MkdirAll(b.data, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := unix.Mount("tmpfs", b.data, "tmpfs", 0, "size="+size); err != nil {
		skipUnsupported(t, "mount a small disk", err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(b.data, unix.MNT_DETACH); err != nil {
			t.Errorf("unmount: %v", err)
		}
	})
}

// fill fills a broker's disk except for the given number of bytes. The returned function undoes it.
func fill(t *testing.T, b *node, leave uint64) (free func()) {
	t.Helper()
	var st unix.Statfs_t
	if err := unix.Statfs(b.data, &st); err != nil {
		t.Fatal(err)
	}
	have := st.Bavail * uint64(st.Bsize)
	if have < leave {
		t.Fatalf("the fault did not happen: %d bytes are free", have)
	}
	name := filepath.Join(b.data, "ballast")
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
		"-p", fmt.Sprint(b.Cmd.Process.Pid))
	if err := cmd.Start(); err != nil {
		skipUnsupported(t, "strace", err)
	}
	waitUntil(t, "the tracer is attached", func() bool {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", b.Cmd.Process.Pid))
		return err == nil && !strings.Contains(string(status), "TracerPid:\t0\n")
	})
	return func() {
		_ = cmd.Process.Signal(os.Interrupt)
		_ = cmd.Wait() // it ends by the signal
	}
}
