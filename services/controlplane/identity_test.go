package controlplane

import (
	"bytes"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/e2e/inv"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/storage"
)

func TestForeignDirectoriesAreRejected(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M11", "INV-R11")
	n := newNode(t)
	n.id.Bootstrapping = false
	n.refusedUnchanged(storage.ErrDataDirRefused) // an existing broker with an empty directory
	n.id.Bootstrapping = true
	c := n.start()
	n.create(c, "orders")
	if _, err := n.open(); !errors.Is(err, storage.ErrDataDirRefused) {
		t.Fatalf("opened twice: %v", err)
	}
	_ = c.Close()

	other := *n
	other.id.Broker++
	other.refusedUnchanged(storage.ErrDataDirRefused)
	other = *n
	other.id.Cluster[0]++
	other.refusedUnchanged(storage.ErrDataDirRefused)
	other = *n
	other.id.Bootstrapping = true // must not bootstrap twice
	c, err := other.open()
	if err != nil {
		t.Fatal(err)
	}
	if st := c.Ring(); st.Version != 1 || !st.Vnodes[0].Confirmed {
		t.Fatalf("founded again: %+v", st)
	}
	_ = c.Close()
	n.cfg.Dir = filepath.Join(t.TempDir(), "none")
	n.cfg.RaftAddress = "127.0.0.1"
	if _, err := n.open(); !errors.Is(err, storage.ErrInvalid) {
		t.Fatalf("a bad address: %v", err)
	}
}

func TestRolledBackOrClonedDiskIsRefused(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-D9")
	n := newNode(t)
	c := n.start()
	if err := c.Refresh(t.Context(), 50); err != nil {
		t.Fatal(err)
	}
	if err := c.Register(t.Context(), 1, 50, nil); err != nil {
		t.Fatalf("registering this start again: %v", err)
	}
	_ = c.Close()
	for name, start := range map[string]struct {
		boot  storage.Boot
		group uint64
	}{"the same boot": {1, 60}, "a lower journal": {2, 49}} {
		c, err := n.open()
		if err != nil {
			t.Fatal(err)
		}
		if err := c.Register(t.Context(), start.boot, start.group, nil); !errors.Is(err, storage.ErrDataDirRefused) {
			t.Fatalf("%s: got %v, want ErrDataDirRefused", name, err)
		}
		// Nothing but root's own replica runs until it is registered.
		if _, err := c.CreateTopic(t.Context(), NewTopic{Name: "orders"}); !errors.Is(err, storage.ErrUnavailable) {
			t.Fatalf("%s: a creation before Register: %v", name, err)
		}
		if s := c.Status(); s.Ready || s.Boot != 0 {
			t.Fatalf("%s: status %+v", name, s)
		}
		_ = c.Close()
	}
	n.group = 50
	c = n.start()
	c.boot.Store(1) // as if the clone had registered boot 2
	if err := c.Refresh(t.Context(), 70); !errors.Is(err, storage.ErrDataDirRefused) {
		t.Fatalf("the original kept running alongside its clone: %v", err)
	}
}

func TestOnlyOneOfTwoClonesRegisters(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-D9")
	c := newNode(t).start()
	ask := func(start byte, boot storage.Boot, level storage.Level) error {
		_, err := c.Admit(t.Context(), AdmitRequest{
			Broker: 0xb, Addresses: map[string]string{"raft": "127.0.0.1:1"}, Level: level, Boot: boot, JournalGroup: 7,
			Start: metadata.Nonce{start},
		})
		return err
	}
	for i, step := range []struct {
		start byte
		boot  storage.Boot
		level storage.Level
		want  error
	}{
		{1, 3, storage.CurrentLevel, nil},
		{1, 3, storage.CurrentLevel, nil}, // a retry through another member
		{2, 3, storage.CurrentLevel, storage.ErrDataDirRefused},
		{3, 4, 0, storage.ErrNewerFormat},
		{3, 4, storage.CurrentLevel, nil},
	} {
		if err := ask(step.start, step.boot, step.level); !errors.Is(err, step.want) {
			t.Errorf("step %d: %v, want %v", i+1, err, step.want)
		}
	}
	if b, _ := c.CachedState().Broker(0xb); b.Boot != 4 || b.Addresses["raft"] == "" {
		t.Errorf("registered is %+v", b)
	}
}

func TestLostReplicaIsNotRecreated(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	c := n.start()
	n.create(c, "orders")
	vnode, _ := c.VnodeFor("orders")
	shard := raft.VnodeShard + uint64(vnode)
	if err := c.host.Leave(t.Context(), shard, c.host.Numbers.Replica(shard)); err != nil {
		t.Fatal(err)
	}
	_ = c.Close()
	c, err := n.open()
	if err != nil {
		t.Fatal(err)
	}
	if err := c.Register(t.Context(), 2, 0, nil); !errors.Is(err, storage.ErrDataDirRefused) {
		t.Fatalf("a vnode without its data started: %v", err)
	}
}

func TestNewerLevelIsRefusedUnchanged(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M10", "INV-R11")
	n := newNode(t)
	n.deps.Level = storage.CurrentLevel + 1
	c := n.start()
	n.create(c, "orders")
	_ = c.Close()
	n.deps.Level = storage.CurrentLevel
	n.refusedUnchanged(storage.ErrNewerFormat)

	// Without the level file, the state machine detects the level and stops.
	if err := os.Remove(filepath.Join(n.cfg.Dir, raft.LevelFile)); err != nil {
		t.Fatal(err)
	}
	if _, err := n.open(); !errors.Is(err, storage.ErrNewerFormat) {
		t.Fatalf("open: %v", err)
	}
	n.refusedUnchanged(storage.ErrNewerFormat) // the level file was written

	n.deps.Level = storage.CurrentLevel + 1
	c = n.start()
	if _, err := c.ReadTopic(t.Context(), "orders"); err != nil {
		t.Fatal(err)
	}
	_ = c.Close()
	if err := os.WriteFile(filepath.Join(n.cfg.Dir, raft.LevelFile), []byte("level 1x\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	n.refusedUnchanged(storage.ErrCorrupt)
}

func TestHigherLevelCommandStopsTheControlPlane(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M10")
	n := newNode(t)
	n.cfg.SnapshotEntries = 10
	var reported storage.Level
	n.deps.SaveLevel = func(l storage.Level) error {
		reported = l
		return nil
	}
	c := n.start()
	n.create(c, "orders")
	ran := make(chan error, 1)
	go func() { ran <- c.Run(t.Context()) }()
	r, err := c.findShard("later")
	if err != nil {
		t.Fatal(err)
	}
	body, err := metadata.Encode(&metadata.CreateTopic{
		Nonce: metadata.Nonce{9}, UID: storage.TopicUID{9}, Name: "later", InitialRanges: 1, Time: 1,
	})
	if err != nil {
		t.Fatal(err)
	}
	var p intrav1.MetadataCommand
	if err := proto.Unmarshal(body, &p); err != nil {
		t.Fatal(err)
	}
	p.Level = uint32(storage.CurrentLevel) + 1
	if body, err = proto.Marshal(&p); err != nil {
		t.Fatal(err)
	}
	if _, err := c.propose(t.Context(), r.shard, body); !errors.Is(err, storage.ErrNewerFormat) {
		t.Fatalf("the command was answered: %v", err)
	}
	if err := <-ran; !errors.Is(err, storage.ErrNewerFormat) {
		t.Fatalf("Run: %v", err)
	}
	if reported != storage.CurrentLevel+1 {
		t.Errorf("reported level %d", reported)
	}
	if _, err := c.ReadTopic(t.Context(), "orders"); !errors.Is(err, storage.ErrNewerFormat) {
		t.Fatalf("a stopped control plane answers: %v", err)
	}
	if _, err := c.CreateTopic(t.Context(), NewTopic{Name: "more"}); !errors.Is(err, storage.ErrNewerFormat) {
		t.Fatalf("a stopped control plane creates: %v", err)
	}
	if s := c.Status(); s.Ready || !errors.Is(s.Err, storage.ErrNewerFormat) {
		t.Fatalf("status %+v", s)
	}
	_ = c.Close()
	n.refusedUnchanged(storage.ErrNewerFormat)
	// A build that understands it finds the command in the log, where the older one left it.
	n.deps.Level = storage.CurrentLevel + 1
	c = n.start()
	if topic, err := c.ReadTopic(t.Context(), "later"); err != nil || topic.UID != (storage.TopicUID{9}) {
		t.Fatalf("the command was skipped: %+v, %v", topic, err)
	}
}

func TestPortInUse(t *testing.T) {
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = l.Close() }()
	n := newNode(t)
	n.cfg.RaftAddress = l.Addr().String()
	_, err = n.open()
	if err == nil || !strings.Contains(err.Error(), n.cfg.RaftAddress+" is in use") ||
		strings.Contains(err.Error(), "\n") {
		t.Fatalf("a port in use: %v", err)
	}
	n.cfg.RaftAddress = "127.0.0.1:0" // the directory lock was released
	n.start()
}

// Dragonboat rejects timeouts that are shorter than its tick.
func TestEveryElectionTimeoutStarts(t *testing.T) {
	t.Parallel()
	for d := 100 * time.Millisecond; d <= time.Minute; d += 50 * time.Millisecond {
		tick, n := raft.Ticks(d)
		if tick < 10*time.Millisecond || 2*tick > raft.ReadAttempt || n < 10 || time.Duration(n)*tick > d ||
			time.Duration(n+1)*tick < d {
			t.Fatalf("%v: %d ticks of %v", d, n, tick)
		}
	}
	n := newNode(t)
	n.cfg.ElectionTimeout = time.Minute
	n.create(n.start(), "orders")
}

// Addresses that dragonboat's transport rejects must work, and listen errors must not blame the
// directory.
func TestUnusualAddresses(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	n.cfg.RaftAddress, n.cfg.RaftAdvertise = "[::1]:0", "my_host.example:4043"
	c, err := n.open()
	if errors.Is(err, unix.EADDRNOTAVAIL) || errors.Is(err, unix.EAFNOSUPPORT) {
		t.Skip("no IPv6 here")
	}
	if err != nil {
		t.Fatal(err)
	}
	if at := c.Status().RaftAddress; at != n.cfg.RaftAdvertise {
		t.Errorf("address %s", at)
	}
	_ = c.Close()
	n.cfg.RaftAddress = "127.0.0.1:99999"
	if _, err := n.open(); err == nil || errors.Is(err, storage.ErrDataDirRefused) ||
		!strings.Contains(err.Error(), n.cfg.RaftAddress) {
		t.Errorf("a port that cannot be: %v", err)
	}
}

func TestConfigValidate(t *testing.T) {
	t.Parallel()
	if err := (Config{Dir: "x"}).Validate(); err != nil {
		t.Fatal(err)
	}
	err := Config{
		RaftAddress: "nonsense", Vnodes: -1, ElectionTimeout: time.Millisecond, SnapshotEntries: 1, CommandTimeout: -1,
	}.Validate()
	if !errors.Is(err, storage.ErrInvalid) {
		t.Fatal(err)
	}
	joined, ok := err.(interface{ Unwrap() []error })
	if !ok || len(joined.Unwrap()) != 6 {
		t.Fatalf("not every fault at once: %v", err)
	}
}

func TestCorruptHostIDIsRewritten(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	c := n.start()
	n.create(c, "orders")
	_ = c.Close()
	name := filepath.Join(n.cfg.Dir, "NODEHOST.ID")
	b, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	for _, at := range []int{0, len(b) / 2, len(b) - 1} {
		bad := bytes.Clone(b)
		bad[at] ^= 0x10
		if err := os.WriteFile(name, bad, 0o600); err != nil {
			t.Fatal(err)
		}
		_ = n.start().Close()
		if now, err := os.ReadFile(name); !bytes.Equal(now, b) {
			t.Errorf("after damage to byte %d, the host id is %x: %v", at, now, err)
		}
	}
}

func TestTruncatedStatusFileIsRewritten(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	c := n.start()
	n.create(c, "orders")
	_ = c.Close()
	path := filepath.Join(n.cfg.Dir, "dragonboat.ds")
	whole, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for _, left := range []int{0, 3, len(whole) - 1} {
		if err := os.WriteFile(path, whole[:left], 0o644); err != nil {
			t.Fatal(err)
		}
		c := n.start()
		if _, err := c.ReadTopic(t.Context(), "orders"); err != nil {
			t.Errorf("%d of %d bytes left: %v", left, len(whole), err)
		}
		_ = c.Close()
	}
}

func TestTruncatedHostIDIsRewritten(t *testing.T) {
	t.Parallel()
	n := newNode(t)
	c := n.start()
	n.create(c, "orders")
	for _, size := range []int64{0, 8} {
		_ = c.Close()
		if err := os.Truncate(filepath.Join(n.cfg.Dir, "NODEHOST.ID"), size); err != nil {
			t.Fatal(err)
		}
		c = n.start()
		if _, ok := c.CachedTopic("orders"); !ok {
			t.Fatalf("the topic is missing after truncation to %d bytes", size)
		}
	}
}
