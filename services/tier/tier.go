// Package tier runs tiered storage on a broker. Service wires up and runs the background jobs, and
// handles operator requests: status, flush, bucket moves and reclaims.
//
// # Jobs
//
//   - upload copies sealed segments to buckets.
//   - manifests backs up topic metadata before any of the topic's data is uploaded.
//   - backup chooses the backup interval, and records until when the buckets are complete.
//   - retention evicts local replicas and advances range start offsets.
//   - fold moves the entries of old segments from the metadata into pages in the bucket.
//   - compact rewrites objects without superseded and erased records.
//   - sweep garbage-collects data that the metadata marks for deletion.
//   - audit finds and repairs missing or corrupt objects.
//   - rebuild replaces missing and corrupt pages.
//   - restore recovers topics from a bucket, and copies their objects into this cluster's.
//
// The jobs share the packages buckets, claim and topics. tiering.NewPlan plans their work from the
// metadata alone, so a crash needs no recovery beyond planning again.
//
// # Outages
//
// An unreachable bucket delays uploads, deletions, manifests and cold reads. It never causes writes
// to be rejected or the broker to be reported unhealthy.
//
// Run owns all goroutines except those of cold reads. No mutex is held during I/O.
package tier

import (
	"cmp"
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/backedge"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/audit"
	"github.com/malachilog/malachi/services/tier/backup"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/compactor"
	"github.com/malachilog/malachi/services/tier/drain"
	"github.com/malachilog/malachi/services/tier/fold"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/services/tier/rebuild"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/services/tier/retention"
	"github.com/malachilog/malachi/services/tier/sweep"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/services/tier/upload"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/coldread"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Config of a Service. The zero value of each duration and number takes the default.
type Config struct {
	Self    storage.BrokerID
	Cluster storage.ClusterID
	// Bucket is the URL of the default bucket. If empty, only topics whose policy names a bucket
	// are tiered.
	Bucket string
	// DevBucket is empty, or the URL of a bucket that may have moved. Run records the move.
	DevBucket string
	// EphemeralAddress is set if the broker's RPC address changes on restart and must not be
	// published.
	EphemeralAddress bool
	// ProducerExpiry is how long a range's latest sealed segment stays local, because producer
	// sequences are recovered from it. Default 1 h.
	ProducerExpiry time.Duration
	// Grace is how long objects are kept after they are marked for deletion. Default 24 h.
	Grace time.Duration
	// SweepInterval is the garbage collection interval. Default 1 h.
	SweepInterval time.Duration
	// ScrubInterval is the interval between checks of each object. Default 1 day. If the store has
	// no checksums, objects are read in full every seventh interval.
	ScrubInterval time.Duration
	// AdminKeys are the keys for which this broker seals the backup of users.
	AdminKeys []access.KeyHash
	// Backup holds the backup interval.
	Backup backup.Config
	// Fold controls when segment entries move into pages.
	Fold fold.Config
	// Compact holds the sizes of compaction. The service sets its durations.
	Compact compactor.Config
	// Reads holds the sizes of reads from buckets.
	Reads coldread.Config
	// MaxVerifying limits the uploads that verify their file at a time.
	MaxVerifying int64
}

func (c Config) withDefaults() Config {
	c.ProducerExpiry = cmp.Or(c.ProducerExpiry, time.Hour)
	c.Grace = cmp.Or(c.Grace, 24*time.Hour)
	c.SweepInterval = cmp.Or(c.SweepInterval, time.Hour)
	c.ScrubInterval = cmp.Or(c.ScrubInterval, time.Duration(sizes.Get("bucket.scrub-seconds", 24*60*60))*time.Second)
	c.Fold = c.Fold.WithDefaults()
	c.Compact.MinAge, c.Compact.Grace = max(c.ProducerExpiry, time.Hour), c.Grace
	c.Backup.Grace = c.Grace
	return c
}

// ControlPlane combines the metadata interfaces of all jobs.
type ControlPlane interface {
	topics.ControlPlane
	buckets.ControlPlane
	upload.ControlPlane
	retention.ControlPlane
	restore.ControlPlane
	manifests.ControlPlane
	sweep.ControlPlane
	drain.ControlPlane
	// CheckContact fails if the cache of a topic is no longer updated.
	CheckContact(topic string) error
	// MoveBucket records a bucket's new location.
	MoveBucket(context.Context, root.MoveBucket) error
	// PauseTiering pauses or resumes tiering.
	PauseTiering(ctx context.Context, paused bool) error
}

// Disk gives access to this broker's segment replicas.
type Disk interface {
	upload.Disk
	sweep.Disk
	Info(storage.SegmentID) (rangelog.Info, error)
	FreeBytes() (_ uint64, known bool)
}

// Deps are a Service's collaborators.
type Deps struct {
	ControlPlane ControlPlane
	Disk         Disk
	// Policy returns a topic's current policy. The service sets ProducerExpiry.
	Policy func(*metadata.Topic) tiering.Policy
	// Clock returns the reason to distrust this broker's clock, or "".
	Clock func() string
	// IsBucketOfOriginal is config.Config.IsBucketOfOriginal, for Config.DevBucket.
	IsBucketOfOriginal func(url string, cluster storage.ClusterID) bool
	// Gone reports whether a broker is down.
	Gone func(storage.BrokerID) bool
	// Unfit, if not nil, reports whether a broker runs but has a broken link, or a hung, full or
	// failed disk.
	Unfit func(storage.BrokerID) bool
	// SeeObject asks another broker: see audit.Service.SeeObject.
	SeeObject func(
		ctx context.Context, b storage.BrokerID, id storage.SegmentID, attempt uint32, replace bool,
	) (bool, error)
	// Close requests that an open segment be sealed. It is idempotent and does not block.
	Close func(storage.SegmentID)
	// Committed is fetch.Service.ReadCommittedEnd.
	Committed func(context.Context, *metadata.Segment) (storage.End, error)
	// ReadServedEnds and ReadTransactions are those of backup.Deps.
	ReadServedEnds   func(context.Context, []*metadata.Segment) backup.Ends
	ReadTransactions func(context.Context) (*transaction.Table, error)
	// Seek is fetch.Service.SeekRange.
	Seek func(context.Context, *metadata.Topic, *metadata.Range, storage.Time) (storage.Offset, error)
	// Open opens a bucket, returning objectstore.ErrNoBucket if it is missing and create is false.
	// The default uses package bucketurl.
	Open func(ctx context.Context, url string, create bool) (buckets.Opened, error)
	// Examine, if not nil, checks a bucket and returns a one-line description of any problem.
	Examine func(ctx context.Context, b objectstore.Bucket) string
	// Compaction is compactor.Deps.Broker.
	Compaction compactor.Broker
	// GiveUpDrain is repair.Service.GiveUpDrain.
	GiveUpDrain func(context.Context, *metadata.Topic) (isLeaving bool, _ error)
	// AwaitAdoptionAt is restore.Deps.AwaitAt.
	AwaitAdoptionAt restore.AwaitAt
	// SpareRate is upload.Deps.SpareRate.
	SpareRate func() float64
	// Observe, if not nil, is called for every bucket request.
	Observe func(op string, err error, took time.Duration)
	Logger  *slog.Logger
}

// Service holds one broker's tiered storage jobs.
type Service struct {
	cfg  Config
	deps Deps
	log  *slog.Logger

	located atomic.Bool // followBucket has returned

	recordedTrims sync.Map // by topic UID, the last version that recordTrim has written
	failedRecords sync.Map // by bucket URL, when tryRecordTrim has last timed out

	Topics    *topics.View       // shared view of the metadata
	Buckets   *buckets.Buckets   // open buckets and cold reads
	Manifests *manifests.Service // backs up metadata
	Backup    *backup.Service    // writes watermarks
	Upload    *upload.Service    // uploads sealed segments
	Audit     *audit.Service     // finds objects that are missing or damaged
	Retention *retention.Service // evicts replicas and expires records
	Fold      *fold.Service      // folds and unfolds segment entries
	Compact   *compactor.Service // compacts topics and erases keys
	Sweep     *sweep.Service     // collects garbage
	Rebuild   *rebuild.Service   // replaces missing and corrupt pages
	Restore   *restore.Service   // restores topics from a bucket
	Drain     *drain.Service     // ends the drains of deleted topics
	Undeleter *restore.Undeleter // restores deleted topics
}

// New returns the service. It does no I/O; buckets are opened when they are needed.
func New(cfg Config, deps Deps) *Service {
	cfg = cfg.withDefaults()
	cp, log := deps.ControlPlane, deps.Logger
	// The jobs are constructed in dependency order, with two back edges. Both are bound before New
	// returns, and no constructor calls them.
	var (
		// The audit reads through the buckets, which report the faults of cold reads to the audit.
		auditEdge backedge.Ref[audit.Service]
		// A written manifest lets the sweep delete expired objects, and the sweep has a manifest
		// written before it deletes replaced objects.
		manifestsEdge backedge.Ref[manifests.Service]
	)
	s := &Service{cfg: cfg, deps: deps, log: log}
	s.Topics = &topics.View{
		ControlPlane:   cp,
		Self:           cfg.Self,
		Cluster:        cfg.Cluster,
		Bucket:         cfg.Bucket,
		ProducerExpiry: cfg.ProducerExpiry,
		KeepSmall:      cfg.Fold.Segments,
		PolicyOf:       deps.Policy,
		ClockFault:     deps.Clock,
		IsDown:         deps.Gone,
		Unfit:          deps.Unfit,
	}
	s.Buckets = buckets.New(cfg.Cluster, buckets.Deps{
		Topics: s.Topics, ControlPlane: cp, Open: deps.Open, Examine: deps.Examine, Observe: deps.Observe, Logger: log,
		Reads:           cfg.Reads,
		OnCorruptFooter: func(o coldread.Object) { auditEdge.Get().ScheduleRewrite(o) },
		OnReadError: func(ctx context.Context, seg *metadata.Segment, err error) {
			auditEdge.Get().HandleReadError(ctx, seg, err)
		},
	})
	s.Fold = fold.New(cfg.Fold, fold.Deps{Topics: s.Topics, Buckets: s.Buckets, ControlPlane: cp, Logger: log})
	s.Sweep = sweep.New(sweep.Config{Every: cfg.SweepInterval, Grace: cfg.Grace}, sweep.Deps{
		Topics: s.Topics, Buckets: s.Buckets, ControlPlane: cp, Disk: deps.Disk, Logger: log,
		WriteManifest: func(ctx context.Context, url string, t *metadata.Topic) error {
			return manifestsEdge.Get().WriteBeforeDelete(ctx, url, t)
		},
	})
	s.Manifests = manifests.New(manifests.Config{
		EphemeralAddress: cfg.EphemeralAddress, RewriteInterval: cfg.ScrubInterval, AdminKeys: cfg.AdminKeys,
	}, manifests.Deps{
		Topics: s.Topics, Buckets: s.Buckets, ControlPlane: cp, OnSynced: s.Sweep.RemoveDeleted, Logger: log,
	})
	manifestsEdge.Bind(s.Manifests)
	s.Backup = backup.New(cfg.Backup, backup.Deps{
		Topics: s.Topics, Buckets: s.Buckets, ControlPlane: cp, ReadServedEnds: deps.ReadServedEnds,
		ReadTransactions: deps.ReadTransactions, RequestSeal: deps.Close, Logger: log,
	})
	s.Upload = upload.New(upload.Deps{
		Topics:         s.Topics,
		Buckets:        s.Buckets,
		ControlPlane:   cp,
		Disk:           deps.Disk,
		EnsureManifest: s.Manifests.EnsureManifest,
		MaxVerifying:   cfg.MaxVerifying,
		SpareRate:      deps.SpareRate,
		Logger:         log,
	})
	s.Audit = audit.New(cfg.ScrubInterval, audit.Deps{
		Topics:       s.Topics,
		Buckets:      s.Buckets,
		Upload:       s.Upload,
		ControlPlane: cp,
		Fold:         s.Fold,
		Check:        deps.Disk.Check,
		SeeObject:    deps.SeeObject,
		Logger:       log,
	})
	auditEdge.Bind(s.Audit)
	s.Compact = compactor.New(cfg.Compact, compactor.Deps{
		Topics: s.Topics, Buckets: s.Buckets, Fold: s.Fold, Sweep: s.Sweep, Upload: s.Upload,
		ControlPlane: cp, Roll: s.Roll, Seal: s.sealAndWait, WriteManifest: s.Manifests.WriteTrim,
		SeeObject: deps.SeeObject, Broker: deps.Compaction, Logger: log,
	})
	s.Retention = retention.New(retention.Deps{
		Topics:         s.Topics,
		ControlPlane:   cp,
		Fold:           s.Fold,
		ReadPage:       s.Buckets.Page,
		CheckEvictable: s.Audit.CheckEvictable,
		BytesToFree:    deps.Disk.SpaceToFree,
		FreeBytes:      deps.Disk.FreeBytes,
		SaveProducers:  s.Compact.SaveProducers,
		SealWithTables: s.Compact.SealWithTables,
		Logger:         log,
	})
	s.Rebuild = &rebuild.Service{Topics: s.Topics, Buckets: s.Buckets, Fold: s.Fold, Logger: log}
	s.Restore = restore.New(restore.Deps{
		Topics: s.Topics, Buckets: s.Buckets, Upload: s.Upload, Fold: s.Fold, Rebuild: s.Rebuild, ControlPlane: cp,
		WriteManifest: s.Manifests.WriteTopic, AwaitAt: deps.AwaitAdoptionAt, Logger: log,
		HasOpenRecords: s.hasOpenRecords, Seal: s.sealAndWait, ReadTransactions: deps.ReadTransactions,
	})
	s.Drain = drain.New(drain.Deps{
		Topics: s.Topics, Manifests: s.Manifests, ControlPlane: cp, Disk: deps.Disk, Logger: log,
		ClaimLost: s.Buckets.ClaimLost, GiveUpReplicas: deps.GiveUpDrain,
	})
	s.Undeleter = restore.NewUndeleter(s.Restore, cfg.Grace, s.Drain.SkipAdoption)
	return s
}

// shutdownTimeout limits the wait for calls that cannot be canceled, such as on a hung network
// mount.
const shutdownTimeout = 5 * time.Second

// Run runs the jobs until ctx is done, then closes the buckets. It abandons hung calls after
// shutdownTimeout.
func (s *Service) Run(ctx context.Context) {
	if s.cfg.DevBucket != "" {
		s.followBucket(ctx)
	}
	if ctx.Err() != nil { // the move may not be recorded
		s.Buckets.Close()
		return
	}
	var running jobs.Group
	running.Start(ctx, "manifest-sync", s.Manifests.Run)
	running.Start(ctx, "watermark", s.Backup.Run)
	running.Start(ctx, "upload", s.Upload.Run)
	running.Start(ctx, "topic-drain", s.Drain.Run)
	running.Start(ctx, "adoption", s.Restore.RunAdoptions)
	running.Start(ctx, "metadata-folding", s.Fold.Run)
	running.Start(ctx, "page-rebuild", s.Rebuild.Run)
	// Each of these starts several jobs.
	for _, run := range []func(context.Context){
		s.Buckets.Run, s.Audit.Run, s.Retention.Run, s.Sweep.Run, s.Compact.Run,
	} {
		running.Go(ctx, func() { run(ctx) })
	}
	ended := make(chan struct{})
	go func() {
		running.Wait()
		s.Buckets.Close()
		close(ended)
	}()
	<-ctx.Done()
	select {
	case <-ended:
	case <-time.After(shutdownTimeout):
		s.log.WarnContext(ctx, "a bucket is not responding; shutting down without waiting for it")
	}
}

// Paused reports whether an operator has paused uploads, eviction and retention. Reads are
// unaffected.
func (s *Service) Paused() bool { return s.Topics.Paused() }
