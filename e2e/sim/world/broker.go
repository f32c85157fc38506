package world

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/e2e/sim/memdisk"
	"github.com/malachilog/malachi/e2e/sim/memnet"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/cluster/zones"
	"github.com/malachilog/malachi/storage"
)

// The ports of every broker.
const (
	apiPort = 26000 + iota
	opsPort
	rpcPort
	raftPort
	gossipPort
	kafkaPort
)

// Traffic counts the messages that a broker has sent to others, and its dials of their rpc ports.
type Traffic struct{ RPC, Raft, Gossip, Dials int }

// Sent returns the traffic of all the broker's processes so far.
func (b *Broker) Sent() (t Traffic) {
	t.RPC, t.Dials = b.Host.Sent(rpcPort)
	t.Raft, _ = b.Host.Sent(raftPort)
	t.Gossip, _ = b.Host.Sent(gossipPort)
	return t
}

// ClientBytes returns what all the broker's processes have received from and sent to native and
// Kafka clients so far.
func (b *Broker) ClientBytes() (in, out int) {
	apiIn, apiOut := b.Host.Bytes(apiPort)
	kafkaIn, kafkaOut := b.Host.Bytes(kafkaPort)
	return apiIn + kafkaIn, apiOut + kafkaOut
}

// restartDelay is that of the server command.
const restartDelay = time.Second

// Broker is a machine that runs a broker. It outlives its processes and its disks' contents.
type Broker struct {
	Name, Zone string
	Host       *memnet.Host
	// Config applies at the next Start, which adds the cluster's brokers to Join unless ExactJoin
	// is set.
	Config    broker.Config
	ExactJoin bool
	// Data holds the data directory, and Raft the Raft directory.
	Data, Raft *Disk

	world   *World
	cluster *Cluster
	process atomic.Pointer[process] // nil while it is stopped
	id      atomic.Uint64
	removed atomic.Bool
}

// process is one start of a broker.
type process struct {
	sockets  *memnet.Process
	opened   atomic.Pointer[broker.Broker] // nil while it is starting
	cancel   context.CancelFunc
	skipWait context.CancelFunc // ends the delay of StopWait
	exited   chan struct{}
}

func (c *Cluster) newBroker(zone string) *Broker {
	w, name := c.world, fmt.Sprint(c.cfg.Name, len(c.Brokers())+1)
	b := &Broker{
		Name: name, Zone: zone, Host: w.Net.AddHost(name), world: w, cluster: c,
		Data: w.newDisk("/" + name + "-data"), Raft: w.newDisk("/" + name + "-raft"),
	}
	if w.hardware != nil {
		b.Host.SetLatency(w.hardware.BrokerLatency)
	}
	at := b.Host.Addr
	b.Config = broker.Config{
		Data: b.Data.dir(), RaftDir: b.Raft.dir(), Bucket: c.Bucket.URL, Slot: name,
		API: at(apiPort), Ops: at(opsPort), RPC: at(rpcPort),
		Raft: at(raftPort), Gossip: at(gossipPort), Kafka: at(kafkaPort),
		// Small sizes save CPU time. All timers have their defaults.
		Vnodes: 2, DiskReserve: 64 << 20, JournalFileBytes: 16 << 20, JournalMaxBytes: 64 << 20,
		DisableConsole: true, EagerHeads: true,
	}
	if zone != "" {
		b.Config.Attributes = map[string]string{zones.Attribute: zone}
	}
	if c.cfg.Configure != nil {
		c.cfg.Configure(&b.Config)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.brokers = append(w.brokers, b)
	return b
}

// newDeps returns what a process sees of the world. It keeps the disks' present contents, so after
// a crash it writes only to discarded ones.
func (w *World) newDeps(name string, sockets *memnet.Process, disks ...*Disk) broker.Deps {
	mounts := memdisk.Mounts{}
	for _, d := range disks {
		mounts[d.point] = d.volume.Load().faulty
		if w.hardware != nil {
			mounts[d.point] = w.hardware.WrapDisk(name, d.point, d.volume.Load().files)
		}
	}
	return broker.Deps{
		Logger: w.newLogger(name, sockets), Network: network{sockets, w}, Gossip: sockets.ListenGossip,
		Disks: mounts, Buckets: w.newOpener(sockets), UnderTest: true,
		TrimHeap: func(context.Context, func() uint64) {}, // all brokers share the heap
	}
}

// Start starts the broker unless it is running. It does not wait.
func (b *Broker) Start() { b.start(b.world.addFailure) }

func (b *Broker) start(reportExit func(error)) {
	if b.IsRunning() {
		return
	}
	ctx, cancel := context.WithCancel(context.Background())
	wait, skipWait := context.WithCancel(context.Background())
	p := &process{sockets: b.Host.StartProcess(), cancel: cancel, skipWait: skipWait, exited: make(chan struct{})}
	cfg, deps := b.Config, b.world.newDeps(b.Name, p.sockets, b.Data, b.Raft)
	deps.InterceptJob = b.cluster.cfg.InterceptJob
	deps.InitialLevel = b.cluster.cfg.Level
	deps.ReadReplicas = b.cluster.cfg.ReadReplicas
	deps.SkipStopWait = wait.Done()
	if !b.ExactJoin {
		cfg.Join = append(b.cluster.listSeeds(), cfg.Join...)
	}
	b.process.Store(p)
	go func() {
		defer close(p.exited)
		defer cancel()
		b.labelGoroutines()
		switch err := b.serve(ctx, p, cfg, deps); {
		case ctx.Err() != nil || p.sockets.Ended():
		case errors.Is(err, broker.ErrRemoved):
			b.removed.Store(true)
		default:
			reportExit(fmt.Errorf("broker %s exited: %w", b.Name, err))
		}
		p.sockets.Kill()
		b.process.Store(nil)
	}()
}

// serve does what the server command does. Like a service manager, it also repeats a start that an
// injected disk fault has prevented.
func (b *Broker) serve(ctx context.Context, p *process, cfg broker.Config, deps broker.Deps) error {
	for {
		opened, err := broker.Open(ctx, cfg, deps)
		again := errors.Is(err, errDiskFailed) || errors.Is(err, storage.ErrDiskFull)
		if err == nil {
			b.id.Store(uint64(opened.ID()))
			p.opened.Store(opened)
			err = opened.Run(ctx)
			p.opened.Store(nil)
			again = errors.Is(err, broker.ErrRestart)
		}
		if !again || pause.For(ctx, restartDelay) != nil {
			return err
		}
		deps.Logger.Warn("restarting the broker", "because", err)
	}
}

// Signal asks the broker to shut down gracefully, like SIGTERM. It does not wait.
func (b *Broker) Signal() {
	if p := b.process.Load(); p != nil {
		p.cancel()
	}
}

// Stop shuts the broker down gracefully, and waits for that.
func (b *Broker) Stop() {
	p := b.process.Load()
	if p == nil {
		return
	}
	if p.sockets.Ended() { // it was killed
		p.skipWait()
	}
	p.cancel()
	select {
	case <-p.exited:
	case <-time.After(Patience):
		b.world.addFailure(fmt.Errorf("broker %s did not stop within %v", b.Name, Patience))
	}
}

// Restart is Stop and Start.
func (b *Broker) Restart() {
	b.Stop()
	b.Start()
}

// BlankDisks kills the broker and gives it new disks. At the next Start it gets a new ID, and takes
// over the slot of its predecessor.
func (b *Broker) BlankDisks() {
	b.world.Kill(b)
	b.Data.format()
	b.Raft.format()
	b.removed.Store(false)
}

// IsRunning reports whether the broker has a process, which may still be starting.
func (b *Broker) IsRunning() bool { return b.process.Load() != nil }

// IsRemoved reports whether the broker has exited because it was decommissioned.
func (b *Broker) IsRemoved() bool { return b.removed.Load() }

// ID returns the ID of the last completed start, or 0.
func (b *Broker) ID() storage.BrokerID { return storage.BrokerID(b.id.Load()) }

// URL returns the base URL of the API.
func (b *Broker) URL() string { return "http://" + b.Host.Addr(apiPort) }

// Ready returns nil while the broker serves requests, and otherwise the reason.
func (b *Broker) Ready() error {
	p := b.process.Load()
	if p == nil {
		return errors.New("the broker is stopped")
	}
	if opened := p.opened.Load(); opened != nil {
		return opened.Ready()
	}
	return errors.New("the broker is starting")
}
