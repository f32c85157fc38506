// Package broker wires the services of one broker together. It opens the data directory, recovers
// the store, joins the control plane and serves the listeners.
//
// Open completes startup but accepts no client requests. Run owns the service goroutines, shuts
// down gracefully when its context ends, and returns after they have. All durable state is in the
// data directory and the Raft directory, from which Open recovers after a crash at any point.
//
// Open constructs the services in dependency order, and passes each its collaborators. The calls
// that go against that order are listed in backedges.go.
package broker

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/admin"
	"github.com/malachilog/malachi/services/admin/mirrors"
	"github.com/malachilog/malachi/services/admin/stats"
	"github.com/malachilog/malachi/services/admin/users"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/api/oidc"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/broker/config"
	"github.com/malachilog/malachi/services/broker/departure"
	"github.com/malachilog/malachi/services/broker/memory"
	"github.com/malachilog/malachi/services/cluster/bootstrap"
	"github.com/malachilog/malachi/services/cluster/bootstrap/discovery"
	"github.com/malachilog/malachi/services/cluster/decommission"
	"github.com/malachilog/malachi/services/cluster/diskspace"
	"github.com/malachilog/malachi/services/cluster/levelraise"
	"github.com/malachilog/malachi/services/cluster/membership"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/groups"
	"github.com/malachilog/malachi/services/host/clock"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/kafka"
	kafkagroups "github.com/malachilog/malachi/services/kafka/groups"
	"github.com/malachilog/malachi/services/produce/retrydedup"
	"github.com/malachilog/malachi/services/schemas"
	"github.com/malachilog/malachi/services/segments/coordinator"
	"github.com/malachilog/malachi/services/segments/coordinator/autoresize"
	"github.com/malachilog/malachi/services/segments/coordinator/rates"
	"github.com/malachilog/malachi/services/segments/repair"
	"github.com/malachilog/malachi/services/segments/repair/pacing"
	"github.com/malachilog/malachi/services/segments/replica"
	"github.com/malachilog/malachi/services/segments/replica/conditional"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/services/segments/router"
	"github.com/malachilog/malachi/services/telemetry"
	"github.com/malachilog/malachi/services/telemetry/ops"
	"github.com/malachilog/malachi/services/tier"
	"github.com/malachilog/malachi/services/tier/keys"
	"github.com/malachilog/malachi/services/transactions"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/commitnotes"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/vfs"
)

// Config is a broker's settings.
type Config = config.Config

// Broker is an open broker.
type Broker struct {
	cfg    Config
	memory memory.Plan
	deps   Deps
	log    *slog.Logger
	self   storage.BrokerID
	boot   storage.Boot
	// start is a random nonce for this start. It distinguishes a data directory from its clone.
	start metadata.Nonce

	fs           machine.Root
	dir          *datadir.Dir
	store        *rangelog.Store
	notes        *commitnotes.File
	cp           *controlplane.ControlPlane
	replicas     *replica.Service
	router       *router.Router
	rates        *rates.Service
	coord        *coordinator.Coordinator
	autoresize   *autoresize.Service
	repair       *repair.Service
	decommission *decommission.Service
	slot         *decommission.Slot
	levelRaise   *levelraise.Service
	scaleIn      *decommission.ScaleIn // nil without Config.StatefulSet
	ops          *ops.Server
	tier         *tier.Service
	keyIndex     *keys.Service
	schemas      *schemas.Service
	repairRate   *pacing.Limiter
	conditional  *conditional.Service
	node         *bootstrap.Node
	joined       *discovery.Outcome // how this start found its cluster
	members      *membership.Membership
	presence     *membership.Presence // the single source for which brokers are online
	history      *redundancy.History
	meta         membership.Meta // what this broker gossips about itself
	health       *monitor
	pages        *fetch.Service
	groups       *groups.Service
	former       *retrydedup.Loader
	space        *diskspace.Service
	transactions *transactions.Service
	kafka        *kafka.Server // nil if the listener is off
	kafkaGroups  *kafkagroups.Service
	gate         *gate.Gate
	admission    *admission.Controller
	oidc         *oidc.Verifier
	users        *users.Service
	stats        *stats.Service
	examiner     *admin.Examiner
	mirrors      *mirrors.Service
	telemetry    *telemetry.Telemetry
	healthWatch  *admin.HealthWatch
	net          network
	frontend     frontend

	backEdges  backEdges
	supervisor *jobs.Supervisor

	// Goroutines that start before Run: the listeners and gossip.
	background     *errgroup.Group
	backgroundCtx  context.Context
	stopBackground context.CancelFunc

	departure atomic.Pointer[departure.Decision] // nil until delayStop begins its rounds
	closing   chan struct{}                      // closed when the drain begins
	clock     *clock.Guard

	restart     chan struct{} // closed by requestRestart
	restartOnce sync.Once
	ready       atomic.Bool
	raftFull    atomic.Bool // the disk of the Raft log is full
	// awaitsUpgrade is set while older brokers keep the cluster below the floor.
	awaitsUpgrade atomic.Bool
}

// Open recovers the node and leaves it ready to Run. Errors: storage.ErrDataDirRefused and
// storage.ErrNewerFormat (exit 78), storage.ErrInvalid (configuration), machine.ErrPortInUse.
func Open(ctx context.Context, cfg Config, deps Deps) (*Broker, error) {
	if err := cfg.Validate(); err != nil {
		return nil, err
	}
	if cfg.StatefulSet != "" {
		return openPod(ctx, cfg, deps.WithDefaults())
	}
	return openWithRetries(ctx, cfg, deps.WithDefaults())
}

func openWithRetries(ctx context.Context, cfg Config, deps Deps) (*Broker, error) {
	joined := new(discovery.Outcome)
	return retryOnPortConflict(cfg, func() (*Broker, error) { return open(ctx, cfg, deps, joined) })
}

// retryOnPortConflict repeats open if an automatically chosen port was taken.
func retryOnPortConflict(cfg Config, open func() (*Broker, error)) (*Broker, error) {
	for try := 1; ; try++ {
		b, err := open()
		if try == openTries || !errors.Is(err, machine.ErrPortInUse) ||
			(!strings.HasSuffix(cfg.Raft, ":0") && !strings.HasSuffix(cfg.Gossip, ":0")) {
			return b, err
		}
	}
}

// openTries limits those attempts. Another process can take a free port before the Raft or gossip
// library binds it.
const openTries = 3

// open is one attempt. All attempts share joined, because only the first can bootstrap or join.
func open(ctx context.Context, cfg Config, deps Deps, joined *discovery.Outcome) (_ *Broker, err error) {
	lines := telemetry.NewLog(deps.Logger.Handler())
	b := &Broker{
		cfg:     cfg.WithDefaults(),
		memory:  memory.Divide(cfg.Memory),
		deps:    deps,
		joined:  joined,
		log:     slog.New(rpc.RequestLog(lines)),
		closing: make(chan struct{}),
		restart: make(chan struct{}),
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, b.close())
		}
	}()
	b.supervisor = b.newSupervisor()
	b.background, b.backgroundCtx = errgroup.WithContext(b.supervisor.Attach(context.Background()))
	b.backgroundCtx, b.stopBackground = context.WithCancel(b.backgroundCtx)
	if err := b.cfg.SchemaRegistry.CheckFiles(); err != nil {
		return nil, err
	}
	b.net.cfg = b.cfg
	b.net.sockets = deps.Network
	if err := b.net.open(b.transportDeps(), &b.backEdges.members); err != nil {
		// First, so that a port conflict does not increment the boot counter.
		return nil, err
	}
	if b.telemetry, err = telemetry.New(telemetry.Config{
		Version: b.cfg.Version, Instance: b.net.advertisedAddress(b.OpsAddr()), Log: lines,
	}, b.log); err != nil {
		return nil, err
	}
	b.identifyTelemetry()
	b.startGate()
	b.ops = ops.New(ops.Config{Profiling: b.cfg.Profiling}, ops.Deps{
		Metrics: b.telemetry.Handler(), Starting: b.checkStarted, Broker: b.backEdges.opsView.Get,
		Guard: rpc.Guard(b.admission), Logger: b.log,
	})
	b.startFrontend()
	if err := b.telemetry.ObserveReady(func() bool { return b.ops.ReadyForReads() == nil }); err != nil {
		return nil, err
	}
	b.setStartupStep("recovering the data directory")
	if err := b.openDataDir(); err != nil {
		return nil, fmt.Errorf("data directory %s: %w", b.cfg.Data, explainStoreDamage(b.explainDiskFull(err)))
	}
	for _, step := range []func(context.Context) error{
		b.bootstrapOrJoin, b.openControlPlane, b.recordDevPath, b.openLevelRaise,
	} {
		if err := step(ctx); err != nil {
			return nil, b.explainDecommission(ctx, explainRaftDamage(b.fs, b.self, b.explainDiskFull(err)))
		}
	}
	api, err := b.wireServices()
	if err != nil {
		return nil, b.explainDiskFull(err)
	}
	b.backEdges.opsView.Bind(b.newOpsView())
	b.net.servePeerServices(b)
	b.serveAPI(api)
	return b, nil
}

// explainDiskFull adds advice to a startup error that a full disk caused.
func (b *Broker) explainDiskFull(err error) error {
	if !errors.Is(err, vfs.ErrNoSpace) && !errors.Is(err, syscall.ENOSPC) {
		return err
	}
	if b.dir == nil || !b.dir.Marker().Journal {
		return fmt.Errorf("%w: not enough space for the first start: %s; free some space and restart (%w)",
			storage.ErrDiskFull, b.cfg.DescribeInitialSpace(), err)
	}
	return fmt.Errorf("%w: not enough space to start: free about 16 MiB and restart; no data is lost (%w)",
		storage.ErrDiskFull, err)
}

// openDataDir locks the data directory, recovers the store and increments the boot counter.
func (b *Broker) openDataDir() (err error) {
	if err := b.deps.Disks.MkdirAll(b.cfg.Data, 0o750); err != nil { // not a directory, or not writable
		return fmt.Errorf("%w: %w", storage.ErrDataDirRefused, err)
	}
	if b.fs, err = b.deps.Disks.OpenRoot(b.cfg.Data); err != nil {
		return fmt.Errorf("%w: %w", storage.ErrDataDirRefused, err)
	}
	if b.dir, err = datadir.Open(b.fs, rand.Reader); err != nil {
		return err
	}
	b.identifyTelemetry()
	m := b.dir.Marker()
	b.clock = b.newClockGuard()
	if b.self, err = storage.ParseBrokerID(m.Broker); err != nil {
		return err
	}
	var jid journal.ID
	for _, drawn := range [][]byte{jid[:], b.start[:]} {
		if _, err := rand.Read(drawn); err != nil {
			return err
		}
	}
	b.store, err = rangelog.Open(rangelog.Config{
		Journal: journal.Config{
			FileBytes: b.cfg.JournalFileBytes, MaxBytes: b.cfg.JournalMaxBytes, MaxPending: b.memory.Journal,
		},
		HotBytes:    b.memory.PageCache,
		DiskReserve: b.cfg.DiskReserve,
		MustExist:   m.Journal,
	}, rangelog.Deps{
		FS:           b.fs,
		Logger:       b.log,
		NewJournalID: jid,
		OnFound:      b.saveJournalProof,
		OnFailed:     b.saveStorageFailure,
		OnBarrier:    b.telemetry.Barrier,
	})
	if err != nil {
		return err
	}
	b.store.SetLevel(m.Level)
	if b.notes, err = commitnotes.Open(b.fs); err != nil {
		b.log.Warn("failed to read the committed ends of open segments; continuing without them", "error", err)
	}
	if rec := b.store.Recovery(); rec.Entries > 1 {
		b.log.Info("journal replayed",
			"groups", rec.Groups, "entries", rec.Entries, "segments", rec.Segments, "damaged", len(rec.Damaged))
	}
	m, err = b.dir.Update(func(m *datadir.Marker) {
		m.Boot++
		m.Journal = true
		m.StorageFailed = "" // the recovery checkpoint has rewritten and fsynced the data
	})
	b.boot = m.Boot
	return err
}

// saveJournalProof saves the journal's last commit group before this start writes anything, for
// rollback detection. After an unregistered start, the value can only decrease. It refuses a
// journal that is shorter than at the last stop.
func (b *Broker) saveJournalProof(last uint64) error {
	if err := b.dir.Marker().CheckJournal(last); err != nil {
		return err
	}
	_, err := b.dir.Update(func(m *datadir.Marker) {
		if m.Registered {
			m.Proof = last
		}
		m.Proof, m.Registered = min(m.Proof, last), false
	})
	return err
}

// saveStorageFailure keeps the failure in the marker, if that can still be written.
func (b *Broker) saveStorageFailure(cause error) {
	if _, err := b.dir.Update(func(m *datadir.Marker) { m.StorageFailed = cause.Error() }); err != nil {
		b.log.Error("the storage failure could not be recorded", "error", err)
	}
}

// ErrRestart means that the caller should open the broker again, with the same data directory and
// addresses. That recovers failed storage, or rejoins after a long outage or a cluster recovery.
var ErrRestart = errors.New("the broker is restarting")

// requestRestart makes Run end with ErrRestart.
func (b *Broker) requestRestart() { b.restartOnce.Do(func() { close(b.restart) }) }

// apiURLOf returns the base URL of a broker's API, or "" if it is unknown.
func (b *Broker) apiURLOf(id storage.BrokerID) string {
	rec, ok := b.cp.CachedState().Broker(id)
	if !ok || rec.Addresses["api"] == "" {
		return ""
	}
	return b.net.scheme() + "://" + rec.Addresses["api"]
}

// listAPIURLs returns the API URLs of all brokers, with impaired brokers last.
func (b *Broker) listAPIURLs() []string {
	var healthy, impaired []string
	for _, r := range b.cp.CachedState().Brokers {
		switch url := b.apiURLOf(r.ID); {
		case url == "":
		case b.isImpaired(r.ID):
			impaired = append(impaired, url)
		default:
			healthy = append(healthy, url)
		}
	}
	return append(healthy, impaired...)
}

// stillOpen checks with a linearizable read that a segment is open.
func (b *Broker) stillOpen(ctx context.Context, topic string, id storage.SegmentID) (bool, error) {
	t, err := b.cp.ReadTopic(ctx, topic)
	switch {
	case errors.Is(err, storage.ErrTopicNotFound):
		return false, nil
	case err != nil:
		return false, err
	}
	seg := t.Segment(id)
	return t.UID == id.Range.Topic && seg != nil && seg.State == metadata.SegmentOpen, nil
}

// replicaClient is the local replica service or a client for a remote one.
type replicaClient interface {
	coordinator.Replicas
	repair.Replicas
}

// replicaClientOf returns a client for a broker's replicas, or nil if its address is unknown.
func (b *Broker) replicaClientOf(id storage.BrokerID) replicaClient {
	if id == b.self {
		return b.replicas
	}
	r, err := wire.NewRemote(b.net.peers, id)
	if err != nil {
		return nil
	}
	return r
}

// ID is this broker's id.
func (b *Broker) ID() storage.BrokerID { return b.self }

// Boot returns the number of starts on this data directory, including this one.
func (b *Broker) Boot() storage.Boot { return b.boot }

// APIAddr returns the address of the API listener.
func (b *Broker) APIAddr() string { return b.net.api.Addr().String() }

// OpsAddr is the address of the operations port.
func (b *Broker) OpsAddr() string { return b.net.ops.Addr().String() }

// SameAddresses returns cfg with the addresses that this broker has actually bound.
func (b *Broker) SameAddresses(cfg Config) Config {
	cfg.API, cfg.Ops = b.APIAddr(), b.OpsAddr()
	cfg.RPC = b.net.rpc.Addr().String()
	cfg.Raft = b.net.raft
	cfg.Gossip = b.net.gossip
	if b.net.kafka != nil {
		cfg.Kafka = b.net.kafka.Addr().String()
	}
	return cfg
}

// URLs returns the advertised base URLs of the API and operations ports.
func (b *Broker) URLs() (api, ops string) {
	s := b.net.scheme() + "://"
	return s + b.net.advertisedAddress(b.APIAddr()), s + b.net.advertisedAddress(b.OpsAddr())
}

// close releases what Open has taken, in reverse order.
func (b *Broker) close() error {
	var errs []error
	if b.telemetry != nil { // first: its gauges read what is closed below
		errs = append(errs, b.telemetry.Close(context.Background()))
	}
	b.stopBackground()
	if b.cp != nil {
		errs = append(errs, b.cp.Close())
		b.saveFloors()
	}
	errs = append(errs, b.frontend.close()...)
	errs = append(errs, b.net.close()...)
	errs = append(errs, b.background.Wait())
	if b.notes != nil {
		b.closeNotes()
	}
	if b.store != nil {
		errs = append(errs, b.store.Close())
	}
	if b.dir != nil {
		errs = append(errs, b.dir.Close())
	}
	if b.fs != nil {
		errs = append(errs, b.fs.Close())
	}
	return errors.Join(errs...)
}
