package replica

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/e2e/inv"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/services/segments/router"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

// cluster is a few brokers' replica services, each with its own memory disk, that call each other
// over loopback.
type cluster struct {
	t       *testing.T
	brokers []*node
	log     *timeline // nil: no segment follows another one
	mu      sync.Mutex
	asked   map[replication.Reason]int

	impaired atomic.Bool // the routers consider every broker impaired
}

// node is one broker. Calls to it fail while it is partitioned.
type node struct {
	*Service
	router *router.Router
	id     storage.BrokerID
	fs     *memfs.FS
	disk   *faultfs.FS                   // over fs
	hang   atomic.Pointer[chan struct{}] // while set, its disk reserves no room until that is closed
	late   atomic.Pointer[chan struct{}] // the same for writes to segment files
	store  *rangelog.Store
	addr   string
	gate   sync.RWMutex // held exclusively while calls to it hang
	stop   func()

	noStream  atomic.Bool  // it responds like a version without the replication stream
	ships     atomic.Int64 // unary Ship calls
	shipBytes atomic.Int64 // in those calls
	down      atomic.Bool  // it fails every request at once
}

func newCluster(t *testing.T, n int, cfg Config) *cluster {
	t.Helper()
	return startCluster(t, n, cfg, nil)
}

func startCluster(t *testing.T, n int, cfg Config, log *timeline) *cluster {
	t.Helper()
	c := &cluster{t: t, asked: map[replication.Reason]int{}, log: log}
	for i := range n {
		c.brokers = append(c.brokers, &node{id: storage.BrokerID(i + 1), fs: memfs.New(memfs.Options{Direct: true})})
	}
	for _, b := range c.brokers {
		c.start(b, cfg, 1)
	}
	t.Cleanup(func() {
		for _, b := range c.brokers {
			if b.stop != nil {
				b.stop()
			}
		}
	})
	return c
}

func (c *cluster) address(b storage.BrokerID) (string, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if b < 1 || int(b) > len(c.brokers) || c.brokers[b-1].addr == "" {
		return "", false
	}
	return c.brokers[b-1].addr, true
}

func (c *cluster) start(b *node, cfg Config, boot storage.Boot) {
	t := c.t
	t.Helper()
	b.disk = faultfs.New(b.fs)
	b.disk.Inject(func(op faultfs.Op) error {
		if back := b.hang.Load(); back != nil && op.Kind == faultfs.Allocate && strings.HasPrefix(op.Name, "segments") {
			<-*back
		}
		if back := b.late.Load(); back != nil && op.Kind == faultfs.Write && strings.HasPrefix(op.Name, "segments") {
			<-*back
		}
		return nil
	})
	store, err := rangelog.Open(rangelog.Config{
		// A burst must fit in one file: the journal refuses appends while it prepares the next.
		Journal: journal.Config{FileBytes: 2 << 20, MaxBytes: 16 << 20}, DiskReserve: 1,
		ReserveTimeout: time.Second / 2,
	},
		rangelog.Deps{FS: b.disk, Logger: slog.New(slog.DiscardHandler), NewJournalID: journal.ID{byte(b.id)}})
	if err != nil {
		t.Fatal(err)
	}
	cfg.Self, cfg.Boot = b.id, boot
	peers := rpc.NewPeers(c.address, nil)
	b.store = store
	sees := func(_ context.Context, of storage.SegmentID, attempt uint32, replace bool) (bool, error) {
		if of != id || replace != (attempt == 2) {
			return false, storage.ErrConflict
		}
		return attempt == 1, nil
	}
	deps := Deps{
		Store: store, Logger: slog.New(slog.DiscardHandler), Peers: peers,
		RequestSeal: func(_ storage.SegmentID, why replication.Reason) {
			c.mu.Lock()
			defer c.mu.Unlock()
			c.asked[why]++
		},
	}
	if c.log != nil {
		deps.Topic, deps.ReadSealed = c.log.await,
			func(
				ctx context.Context, seg *metadata.Segment, from storage.Offset, most int, alloc func(int) []byte,
			) ([]reader.Batch, storage.End, error) {
				return c.log.read(ctx, b, seg, from, most, alloc)
			}
	}
	b.Service = New(cfg, deps)
	b.router = router.New(router.Config{Self: b.id, Boot: boot, ProduceDeadline: cfg.ProduceDeadline}, router.Deps{
		Local: b.Service, Followed: b.Service, Store: store, Peers: peers, RequestSeal: deps.RequestSeal,
		Impaired: func(storage.BrokerID) bool { return c.impaired.Load() }, Damaged: func(storage.SegmentID) {},
		Near: func(other storage.BrokerID) bool { return other%2 == b.id%2 }, // two zones
	})
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	replicas := NewServer(b.Service, sees)
	stream := replicas.Stream()
	handler := rpc.PeerHandler(slog.New(slog.DiscardHandler), b.id, func(s *connect.Server) {
		intrav1connect.RegisterReplicaServiceHandler(s, replicas)
	}, rpc.Upgrade{Protocol: wire.StreamProtocol, Serve: func(c net.Conn) { stream.Serve(gatedConn{c, b}) }},
		replicas.EndsStream())
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		b.gate.RLock() // one that is cut hangs here
		func() { defer b.gate.RUnlock() }()
		if r.URL.Path == intrav1connect.ReplicaServiceShipProcedure {
			b.shipBytes.Add(r.ContentLength)
			b.ships.Add(1)
		}
		if b.down.Load() {
			http.Error(w, "down", http.StatusServiceUnavailable)
			return
		}
		if r.Header.Get("Upgrade") != "" && b.noStream.Load() {
			http.NotFound(w, r)
			return
		}
		handler.ServeHTTP(w, r)
	})}
	ctx, cancel := context.WithCancel(t.Context())
	var all sync.WaitGroup
	all.Go(func() { _ = server.Serve(l) })
	all.Go(func() { _ = b.Run(ctx) })
	all.Go(func() { b.router.Run(ctx) })
	storeCtx, stopStore := context.WithCancel(context.Background())
	stored := make(chan error, 1)
	go func() { stored <- store.Run(storeCtx) }()
	c.mu.Lock()
	b.addr = l.Addr().String()
	c.mu.Unlock()
	b.stop = func() {
		b.stop = nil
		_ = server.Close()
		cancel()
		all.Wait()
		stopStore()
		if err := errors.Join(<-stored, store.Close()); err != nil && store.Failed() == nil {
			t.Error(err)
		}
		peers.Close()
	}
}

// open opens the segment on the set, followers first.
func (c *cluster) open(q int, set ...storage.BrokerID) *metadata.Segment {
	c.t.Helper()
	now := time.Unix(1_700_000_000, 0)
	o := wire.Open{Header: header(c.t, now), Set: set, Quorum: q, Boot: 1}
	for i := len(set) - 1; i >= 0; i-- {
		if err := c.brokers[set[i]-1].Open(c.t.Context(), o); err != nil {
			c.t.Fatal(err)
		}
	}
	return metadata.Segment{ID: id, State: metadata.SegmentOpen, Replicas: set, Quorum: uint8(q)}.With(metadata.Details{
		PrimaryBoot: 1, Header: o.Header,
	})
}

type outcome struct {
	a   wire.Appended
	err error
}

// batch is a batch of one record.
func (c *cluster) batch(value string) []byte {
	c.t.Helper()
	var b batch.Builder
	if err := b.Add(&batch.Record{Value: []byte(value)}, 0); err != nil {
		c.t.Fatal(err)
	}
	raw, err := b.Build(nil, batch.Options{})
	if err != nil {
		c.t.Fatal(err)
	}
	return raw
}

// send appends one record at a segment's primary, from any broker.
func (c *cluster) send(from *node, seg *metadata.Segment, value string) <-chan outcome {
	c.t.Helper()
	raw := c.batch(value)
	done := make(chan outcome, 1)
	if err := from.router.Append(seg, raw, func(a wire.Appended, err error) { done <- outcome{a, err} }); err != nil {
		done <- outcome{err: err}
	}
	return done
}

func (c *cluster) must(from *node, seg *metadata.Segment, value string) wire.Appended {
	c.t.Helper()
	o := <-c.send(from, seg, value)
	if o.err != nil {
		c.t.Fatal(o.err)
	}
	return o.a
}

func (b *node) end() storage.End {
	info, err := b.store.Info(id)
	if err != nil {
		return 0
	}
	return info.End
}

func TestAppendRequiresQuorum(t *testing.T) {
	inv.Covers(t, "INV-D3", "INV-D7")
	c := newCluster(t, 3, Config{})
	p, f, g := c.brokers[0], c.brokers[1], c.brokers[2]
	seg := c.open(2, 1, 2, 3)
	for i := range 20 {
		if a := c.must(c.brokers[i%3], seg, fmt.Sprint(i)); a.Base != storage.Offset(i) {
			t.Fatalf("record %d is at %d", i, a.Base)
		}
	}
	f.gate.Lock()
	c.must(p, seg, "without one")
	testwait.Until(c.t, "the other follower has it all", func() bool { return g.end() == 21 })
	g.gate.Lock()
	waits := c.send(p, seg, "without both")
	testwait.Until(c.t, "the primary has it", func() bool { return p.end() == 22 })
	select {
	case o := <-waits:
		t.Fatalf("acknowledged by the primary alone: %+v", o)
	default:
	}
	if end, err := p.Committed(id); err != nil || end != 21 {
		t.Fatalf("committed %d, %v", end, err)
	}
	got, limit, err := p.router.Read(t.Context(), seg, 21, 1<<20, nil)
	if err != nil || len(got) > 0 || limit != 21 {
		t.Errorf("an uncommitted record is read: %d batches below %d, %v", len(got), limit, err)
	}
	f.gate.Unlock()
	if o := <-waits; o.err != nil || o.a.Base != 21 {
		t.Fatalf("got %+v, want Base 21", o)
	}
	g.gate.Unlock()
	testwait.Until(c.t, "all hold it", func() bool { return f.end() == 22 && g.end() == 22 })
	var votes []rangelog.FenceResponse
	for _, b := range c.brokers {
		v, err := b.Fence(t.Context(), id, nil)
		if err != nil {
			t.Fatal(err)
		}
		votes = append(votes, v)
	}
	for _, v := range votes[1:] {
		if v.End != votes[0].End || v.Digest != votes[0].Digest || v.Pos != votes[0].Pos {
			t.Errorf("replicas differ: %+v and %+v", votes[0], v)
		}
	}
}

// A follower that falls out of the in-memory buffer catches up from the log without stalling
// writes.
func TestSlowFollowerCatchesUp(t *testing.T) {
	c := newCluster(t, 3, Config{MaxLag: 16 << 10})
	p, g := c.brokers[0], c.brokers[2]
	seg := c.open(2, 1, 2, 3)
	c.must(p, seg, "first")
	g.gate.Lock()
	for i := range 200 {
		c.must(p, seg, fmt.Sprint(i, string(make([]byte, 1000))))
	}
	g.gate.Unlock()
	testwait.Until(c.t, "it has caught up", func() bool { return g.end() == 201 })
	c.must(p, seg, "live again")
	testwait.Until(c.t, "it follows", func() bool { return g.end() == 202 })
}

func TestRestartedFollowerResumesAtDurableEnd(t *testing.T) {
	c := newCluster(t, 3, Config{})
	p, g := c.brokers[0], c.brokers[2]
	seg := c.open(2, 1, 2, 3)
	for i := range 10 {
		c.must(p, seg, fmt.Sprint(i))
	}
	g.stop()
	for i := range 10 {
		c.must(p, seg, fmt.Sprint("away", i))
	}
	c.start(g, Config{}, 2)
	c.must(p, seg, "back")
	testwait.Until(c.t, "it has caught up", func() bool { return g.end() == 21 })
}

func TestFencedAppendsResolveFromSealedEnd(t *testing.T) {
	inv.Covers(t, "INV-S8", "INV-D10")
	c := newCluster(t, 3, Config{})
	p, f, g := c.brokers[0], c.brokers[1], c.brokers[2]
	seg := c.open(2, 1, 2, 3)
	c.must(p, seg, "in")
	f.gate.Lock()
	g.gate.Lock()
	first := c.send(p, seg, "first")
	second := c.send(p, seg, "second")
	testwait.Until(c.t, "the primary has both", func() bool { return p.end() == 3 })
	v, err := p.Fence(t.Context(), id, nil)
	if err != nil || v.End != 3 {
		t.Fatal(v, err)
	}
	if o := <-c.send(p, seg, "late"); !errors.Is(o.err, storage.ErrStaleRoute) {
		t.Fatalf("a fenced primary takes an append: %+v", o)
	}
	for _, b := range []*node{f, g} { // reachable by the coordinator, but not by the primary
		if _, err := b.Fence(t.Context(), id, nil); err != nil {
			t.Fatal(err)
		}
	}
	f.gate.Unlock()
	g.gate.Unlock()
	p.resolveWaiters(id, 2, nil)
	if o := <-first; o.err != nil || o.a.Base != 1 {
		t.Errorf("below the recorded end: %+v", o)
	}
	if o := <-second; !errors.Is(o.err, storage.ErrFenced) || errors.Is(o.err, storage.ErrOutcomeUnknown) {
		t.Errorf("beyond the recorded end: %+v", o)
	}
	if end := f.end(); end > 1 {
		t.Errorf("a fenced follower went to %d", end)
	}
}

// Appends beyond the sealed end are rejected.
func TestThinSealLeavesPendingAppendsUnknown(t *testing.T) {
	inv.Covers(t, "INV-D1")
	c := newCluster(t, 2, Config{})
	p, f := c.brokers[0], c.brokers[1]
	seg := c.open(2, 1, 2)
	f.gate.Lock()
	first, second := c.send(p, seg, "first"), c.send(p, seg, "second")
	testwait.Until(c.t, "the primary has both", func() bool { return p.end() == 2 })
	if _, err := p.Fence(t.Context(), id, nil); err != nil {
		t.Fatal(err)
	}
	p.ResolveAsUnknown(id, 1)
	if o := <-first; !errors.Is(o.err, storage.ErrOutcomeUnknown) {
		t.Errorf("held by one of two: %+v", o)
	}
	if o := <-second; !errors.Is(o.err, storage.ErrFenced) || errors.Is(o.err, storage.ErrOutcomeUnknown) {
		t.Errorf("beyond the recorded end: %+v", o)
	}
	f.gate.Unlock()
}

func TestHungDiskTriggersSealOnlyOnPrimary(t *testing.T) {
	inv.Covers(t, "INV-S16")
	c := newCluster(t, 3, Config{})
	p, f := c.brokers[0], c.brokers[1]
	seg := c.open(2, 1, 2, 3)
	large := strings.Repeat("more than is reserved at first ", 5000)
	back := make(chan struct{})
	f.hang.Store(&back)
	for range 3 {
		c.must(p, seg, large)
	}
	if end := f.end(); end != 0 {
		t.Errorf("the disk hangs, and it has %d records", end)
	}
	f.hang.Store(nil)
	close(back)
	testwait.Until(c.t, "the follower has caught up", func() bool { return f.end() == 3 })

	back = make(chan struct{})
	p.hang.Store(&back)
	for refused := false; !refused; {
		o := <-c.send(p, seg, large)
		refused = errors.Is(o.err, storage.ErrOverloaded)
		if o.err != nil && !refused {
			t.Fatal(o.err)
		}
	}
	c.mu.Lock()
	if c.asked[replication.ReasonNoQuorum] == 0 {
		t.Error("no pass was asked for")
	}
	c.mu.Unlock()
	if _, err := p.Ask(t.Context(), id); err != nil {
		t.Error(err)
	}
	if err := p.Drain(t.Context(), id); err != nil {
		t.Error(err)
	}
	if _, err := p.Fence(t.Context(), id, nil); err != nil {
		t.Error(err)
	}
	close(back)
}

// This holds even if it rejects the append because its disk is full.
func TestFencedFollowerNeverReportsItsEnd(t *testing.T) {
	inv.Covers(t, "INV-S8")
	c := newCluster(t, 2, Config{})
	p, f := c.brokers[0], c.brokers[1]
	c.must(p, c.open(2, 1, 2), "one")
	two := c.batch("two")
	batch.Stamp(two, 1, storage.Time(time.Now().UnixNano()), storage.Slice{})
	f.disk.SetFull(true)
	f.store.CheckSpace()
	ship := func() *intrav1.SegmentAnswer {
		t.Helper()
		res, err := NewServer(f.Service, nil).Ship(t.Context(), &intrav1.ShipRequest{
			Appends: []*intrav1.SegmentAppend{{Segment: rpc.SegmentKey(id), Batches: [][]byte{two}}},
		})
		if err != nil {
			t.Fatal(err)
		}
		return res.GetAnswers()[0]
	}
	if a := ship(); a.GetRefusal() != intrav1.Refusal_REFUSAL_BUSY || a.GetEnd() != 1 {
		t.Errorf("behind, not dead: %v", a)
	}
	if _, err := f.Fence(t.Context(), id, nil); err != nil {
		t.Fatal(err)
	}
	if a := ship(); a.GetEnd() != 0 || a.GetRefusal() == intrav1.Refusal_REFUSAL_UNSPECIFIED {
		t.Errorf("it is fenced, and answers %v", a)
	}
}

func TestQuorumCheckFailsWithoutFollowersOrAfterFence(t *testing.T) {
	inv.Covers(t, "INV-C13")
	c := newCluster(t, 3, Config{})
	p, f, g := c.brokers[0], c.brokers[1], c.brokers[2]
	seg := c.open(2, 1, 2, 3)
	c.must(p, seg, "one")
	if end, err := f.router.Latest(t.Context(), seg); err != nil || end != 1 {
		t.Fatal(end, err)
	}
	f.down.Store(true)
	g.down.Store(true)
	if err := p.ConfirmQuorum(t.Context(), id); !errors.Is(err, storage.ErrUnavailable) {
		t.Fatalf("without followers: got %v, want ErrUnavailable", err)
	}
	for _, b := range []*node{f, g} {
		b.down.Store(false)
		if _, err := b.Fence(t.Context(), id, nil); err != nil {
			t.Fatal(err)
		}
	}
	// A reader waits for the seal after this error.
	if err := p.ConfirmQuorum(t.Context(), id); !errors.Is(err, storage.ErrStaleRoute) {
		t.Fatalf("with fenced followers: got %v, want ErrStaleRoute", err)
	}
	c.expectSealRequest(seg)
}

// expectSealRequest checks that an append that cannot commit makes the primary request a seal.
func (c *cluster) expectSealRequest(seg *metadata.Segment) {
	c.t.Helper()
	waits := c.send(c.brokers[0], seg, "never")
	testwait.Until(c.t, "a pass is asked for", func() bool {
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.asked[replication.ReasonFenced] > 0
	})
	select {
	case o := <-waits:
		c.t.Errorf("it has an outcome: %+v", o)
	default:
	}
}

// A source that cannot send the data it claims is identified in the error.
func TestExtendCatchesUpFencedReplica(t *testing.T) {
	c := newCluster(t, 3, Config{})
	p, f, g := c.brokers[0], c.brokers[1], c.brokers[2]
	seg := c.open(2, 1, 2, 3)
	g.gate.Lock()
	for i := range 50 {
		c.must(p, seg, fmt.Sprint(i))
	}
	var want rangelog.FenceResponse
	for _, b := range c.brokers {
		v, err := b.Fence(t.Context(), id, seg.Header())
		if err != nil {
			t.Fatal(err)
		}
		if v.End > want.End {
			want = v
		}
	}
	g.gate.Unlock()
	end, digest, err := g.Extend(t.Context(), id, f.id, want.End)
	if err != nil || end != want.End || digest != want.Digest {
		t.Fatalf("extended to %d, %x, %v; want %d, %x", end, digest, err, want.End, want.Digest)
	}
	if _, _, err := g.Extend(t.Context(), id, f.id, want.End+1); !errors.Is(err, rpc.ErrHolderFailed) {
		t.Errorf("a holder that has less than it is said to: %v", err)
	}
	for _, b := range c.brokers {
		if err := b.Seal(t.Context(), id, want.End, want.Digest); err != nil {
			t.Error(err)
		}
	}
	sealed := *seg
	sealed.State, sealed.End = metadata.SegmentSealed, want.End
	p.stop()
	got, limit, err := f.router.Read(t.Context(), &sealed, 0, 1<<20, nil)
	if err != nil || limit != want.End || len(got) != 50 {
		t.Errorf("%d batches below %d, %v", len(got), limit, err)
	}
}

// An open that arrives after the segment was sealed and dropped must not create a replica.
func TestLateOpenIsRefused(t *testing.T) {
	inv.Covers(t, "INV-S5", "INV-S8")
	clock := time.Unix(1_700_000_000, 0)
	s := service(t, 1, &clock)
	open := true
	s.deps.StillOpen = func(_ context.Context, topic string, of storage.SegmentID) (bool, error) {
		if topic != "t" || of != id {
			t.Errorf("asked for %s of %q", of, topic)
		}
		return open, nil
	}
	o := wire.Open{Header: header(t, clock), Set: []storage.BrokerID{2, 1}, Quorum: 1, Boot: 1}
	if err := s.Open(t.Context(), o); err != nil {
		t.Fatal(err)
	}
	open = false
	if _, err := s.Fence(t.Context(), id, nil); err != nil {
		t.Fatal(err)
	}
	if err := s.Drop(t.Context(), id); err != nil {
		t.Fatal(err)
	}
	if err := s.Open(t.Context(), o); !errors.Is(err, storage.ErrSealed) {
		t.Fatalf("a late order: %v", err)
	}
	if _, err := s.deps.Store.Info(id); !errors.Is(err, storage.ErrUnknownSegment) {
		t.Errorf("it made a replica: %v", err)
	}
}

func TestNewBrokerAtOldAddressDoesNotVote(t *testing.T) {
	inv.Covers(t, "INV-D9", "INV-C13")
	c := newCluster(t, 3, Config{})
	seg := c.open(1, 1)
	c.must(c.brokers[1], seg, "held by the first alone")
	c.mu.Lock()
	c.brokers[0].addr = c.brokers[2].addr
	c.mu.Unlock()
	lost, err := wire.NewRemote(c.brokers[1].deps.Peers, 1)
	if err != nil {
		t.Fatal(err)
	}
	if end, err := c.brokers[1].router.Latest(t.Context(), seg); !errors.Is(err, storage.ErrUnavailable) {
		t.Errorf("the lost replica ends at %d: %v", end, err)
	}
	if _, end, err := c.brokers[1].router.Read(t.Context(), seg, 0, 1<<20, nil); !errors.Is(err,
		storage.ErrUnavailable) {
		t.Errorf("the lost replica is read up to %d: %v", end, err)
	}
	if fenced, err := lost.Fence(t.Context(), seg.ID, seg.Header()); !errors.Is(err, storage.ErrUnavailable) {
		t.Errorf("the lost replica votes: %+v, %v", fenced, err)
	}
	if o := <-c.send(c.brokers[1], seg, "two"); !errors.Is(o.err, storage.ErrStaleRoute) ||
		errors.Is(o.err, storage.ErrOutcomeUnknown) {
		t.Errorf("a batch for the lost replica: %v", o.err)
	}
}

func TestUnregisteredPrimaryRejectsAppendsDefinitively(t *testing.T) {
	c := newCluster(t, 2, Config{})
	seg := c.open(1, 1, 2)
	c.must(c.brokers[1], seg, "one")
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := &http.Server{Handler: rpc.PeerHandler(slog.New(slog.DiscardHandler), 1, func(*connect.Server) {})}
	go func() { _ = server.Serve(l) }()
	defer func() { _ = server.Close() }()
	c.mu.Lock()
	c.brokers[0].addr = l.Addr().String()
	c.mu.Unlock()
	o := <-c.send(c.brokers[1], seg, "two")
	if !errors.Is(o.err, storage.ErrStaleRoute) || errors.Is(o.err, storage.ErrOutcomeUnknown) {
		t.Errorf("a batch for a broker that starts: %v", o.err)
	}
	_, _, err = c.brokers[1].router.Read(t.Context(), seg, 0, 1<<20, nil)
	var ce *connect.Error
	if !errors.Is(err, storage.ErrUnavailable) || errors.As(err, &ce) {
		t.Errorf("a read from a broker that starts: %v", err)
	}
}
