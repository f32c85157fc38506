package broker

import (
	"context"
	"time"

	"github.com/malachilog/malachi/services/admin"
	"github.com/malachilog/malachi/services/admin/mirrors"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/cluster/decommission"
	"github.com/malachilog/malachi/services/cluster/zones"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/groups"
	"github.com/malachilog/malachi/services/ingest"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/services/produce/retrydedup"
	"github.com/malachilog/malachi/services/schemas"
	"github.com/malachilog/malachi/services/schemas/outsideregistry"
	"github.com/malachilog/malachi/services/schemas/rest"
	"github.com/malachilog/malachi/services/segments/coordinator"
	"github.com/malachilog/malachi/services/segments/coordinator/autoresize"
	"github.com/malachilog/malachi/services/segments/coordinator/rates"
	"github.com/malachilog/malachi/services/segments/repair"
	"github.com/malachilog/malachi/services/segments/repair/healing"
	"github.com/malachilog/malachi/services/segments/repair/pacing"
	"github.com/malachilog/malachi/services/segments/repair/salvage"
	"github.com/malachilog/malachi/services/segments/replica"
	"github.com/malachilog/malachi/services/segments/replica/conditional"
	"github.com/malachilog/malachi/services/segments/router"
	"github.com/malachilog/malachi/services/telemetry"
	"github.com/malachilog/malachi/services/transactions"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// wireServices constructs the services that need the control plane, and returns the handlers of
// the public API.
func (b *Broker) wireServices() (rpc.Services, error) {
	zoneMap := &zones.Map{
		Own: b.cfg.Attributes[zones.Attribute], State: b.cp.CachedState, Impaired: b.isImpaired, API: b.apiURLOf,
		Observe: b.telemetry.Transferred,
	}
	b.backEdges.zones.Bind(zoneMap)
	b.wireAccess()
	b.wireDataPath(zoneMap)
	api := b.wireAPI(zoneMap)
	return api, b.registerGauges()
}

// wireDataPath constructs the services that store, replicate, repair and route segments, in
// dependency order. docs/internals/architecture.md draws the calls between replica, router and
// coordinator.
func (b *Broker) wireDataPath(zoneMap *zones.Map) {
	appended := func() uint64 { return b.store.Stats().Appended }
	pacer := pacing.NewPacer(appended)
	b.repairRate = pacing.NewLimiter(b.cfg.EffectiveRepairRate(), appended)

	b.replicas = b.newReplicas()
	b.backEdges.replicas.Bind(b.replicas)

	keeper := b.newKeeper()
	b.tier = b.newTier(keeper, pacer)
	b.backEdges.tier.Bind(b.tier)

	healer := b.newHealer()
	b.backEdges.healer.Bind(healer)

	b.rates = rates.New(rates.Config{Self: b.self, SplitAfter: b.cfg.SplitAfter}, rates.Deps{
		Traffic: b.replicas.Traffic, Shards: b.cp, Peers: b.net.peers, Logger: b.log,
	})
	b.coord = b.newCoordinator()
	b.backEdges.coordinator.Bind(b.coord)

	b.space = b.newDiskSpace()
	b.backEdges.space.Bind(b.space)

	b.repair = b.newRepair(healer, keeper, pacer)
	b.backEdges.repair.Bind(b.repair)

	b.conditional = conditional.New(conditional.Deps{Primaries: b.replicas, Narrow: b.backEdges.narrowQuery})
	b.router = b.newRouter(zoneMap)
	b.backEdges.router.Bind(b.router)

	b.keyIndex = b.newKeyIndex(pacer)
	b.backEdges.keyIndex.Bind(b.keyIndex)
}

func (b *Broker) newReplicas() *replica.Service {
	return replica.New(replica.Config{
		Self: b.self, Boot: b.boot, ProducerExpiry: b.cfg.ProducerExpiry,
		MaxKept: b.memory.Lagging, MaxReceived: b.memory.Received, MaxInflightAll: b.memory.Uncommitted,
		MaxFollowed: b.memory.Followed,
	}, replica.Deps{
		Store: b.store, Logger: b.log, Peers: b.net.peers, StillOpen: b.stillOpen,
		Notes:              b.notes,
		IsSuperseded:       b.isSuperseded,
		Restart:            b.requestRestart,
		Committed:          b.telemetry.Committed,
		SegmentMaxBytes:    b.segmentMaxBytes,
		Topic:              b.cp.Await,
		IsFirstOfPartition: b.cp.IsFirstOfPartition,

		RequestSeal: b.backEdges.requestSeal,
		Written:     b.backEdges.notifyWritten,
		Appended:    b.telemetry.Appended,
		ReadFolded:  b.backEdges.readFolded,
		ReadSealed:  b.backEdges.readSegment,
	})
}

func (b *Broker) newHealer() *healing.Healer {
	return healing.New(healing.Deps{
		Self:     b.self,
		Store:    b.store,
		Objects:  b.tier.Buckets,
		Impaired: b.isImpaired,
		IsCopied: b.isCopied,
		Logger:   b.log,
		Limiter:  b.repairRate,
		Pieces:   b.memory.RepairPieces,
		Peer:     func(id storage.BrokerID) (healing.Peer, error) { return b.replicas.Puller(id), nil },
	})
}

func (b *Broker) newCoordinator() *coordinator.Coordinator {
	return coordinator.New(coordinator.Config{
		Self: b.self, Boot: b.boot, EagerHeads: b.cfg.EagerHeads,
	}, coordinator.Deps{
		ControlPlane:       b.cp,
		Brokers:            b.listBrokersWithSpace,
		Rates:              b.rates.Snapshot,
		Peers:              b.net.peers,
		Local:              b.replicas,
		Store:              b.store,
		Logger:             b.log,
		Replicas:           func(id storage.BrokerID) coordinator.Replicas { return b.replicaClientOf(id) },
		Backup:             b.tier.Backup,
		AgreedTime:         b.clock.AgreedTime,
		BeforeTopicRemoval: b.tier.Manifests.WriteTombstone,
	})
}

func (b *Broker) newRepair(healer *healing.Healer, keeper *salvage.Keeper, pacer *pacing.Pacer) *repair.Service {
	return repair.New(repair.Config{Self: b.self, Boot: b.boot}, repair.Deps{
		ControlPlane: b.cp,
		Coordinator:  b.coord,
		Brokers:      b.listBrokersWithSpace,
		Absent:       b.offlineFor,
		Peers:        b.net.peers,
		Healer:       healer,
		Local:        b.replicas,
		Store:        b.store,
		Logger:       b.log,
		FindFolded:   b.tier.Buckets.Segment,
		Unfold:       b.tier.Fold.Unfold,
		CheckObject:  b.tier.Audit.CheckEvictable,
		TierPolicy:   b.tier.Topics.Policy,
		Pacer:        pacer,
		Keeper:       keeper,
		Replicas: func(id storage.BrokerID) repair.Replicas {
			if id == b.self {
				return replica.Background{Service: b.replicas}
			}
			return b.replicaClientOf(id)
		},
	})
}

func (b *Broker) newRouter(zoneMap *zones.Map) *router.Router {
	return router.New(router.Config{Self: b.self, Boot: b.boot, ReadBytes: b.memory.PeerReads}, router.Deps{
		Local:       b.replicas,
		Followed:    b.replicas,
		Store:       b.store,
		Peers:       b.net.peers,
		AppendIf:    b.conditional.Append,
		Cold:        b.tier.Buckets,
		Impaired:    b.isImpaired,
		Near:        zoneMap.IsNear,
		Damaged:     b.repair.Upkeep.Damaged,
		RequestSeal: b.coord.RequestSeal,
		Supervisor:  b.supervisor,
		Logger:      b.log,
	})
}

// segmentMaxBytes returns the size at which a topic's segments are sealed.
func (b *Broker) segmentMaxBytes(topic storage.TopicUID) int64 {
	t, ok := b.cp.CachedTopicByUID(topic)
	if !ok {
		return 0
	}
	p, _ := b.cp.CachedPolicyOf(t)
	return int64(p.SegmentMaxBytes)
}

// isCopied reports whether a range holds the records of a mirror.
func (b *Broker) isCopied(id storage.RangeID) bool {
	t, ok := b.cp.CachedTopicByUID(id.Topic)
	return ok && t.Range(id) != nil && t.Range(id).Partition.Copied
}

// wireAPI constructs the services behind the public API in dependency order, and returns their
// handlers.
func (b *Broker) wireAPI(zoneMap *zones.Map) rpc.Services {
	b.schemas = b.newSchemas()
	pages := fetch.New(fetch.Deps{
		Self:            b.self,
		Topics:          b.cp,
		Replicas:        b.router,
		InZone:          router.InZone{Router: b.router},
		Tails:           router.InZone{Router: b.router},
		ReadFolded:      b.tier.Buckets.Page,
		Admission:       b.admission,
		WindowBytes:     int(b.memory.Windows),
		Supervisor:      b.supervisor,
		Narrow:          b.keyIndex.Narrow,
		MaxAge:          b.findMaxAge,
		API:             b.apiURLOf,
		Servers:         b.listAPIURLs,
		NewDecoder:      b.schemas.NewDecoder,
		GetSchema:       b.schemas.GetSchema,
		MayHaveSchemas:  b.schemas.MayHaveSchemas,
		ObserveDecoding: b.telemetry.Decoded,
		Blocked:         b.coord.Blocked,
		Closing:         b.closing,
		Observe:         b.telemetry.Fetched,
		Tracer:          b.listTraceHooks().fetch,
	})
	b.pages = pages
	b.backEdges.pages.Bind(pages)
	b.groups = groups.New(groups.Deps{
		Records: b.cp, Fetch: pages, Logger: b.log, LastPollBytes: int(b.memory.LastPolls),
		Await: b.backEdges.awaitTransactions,
	})
	b.autoresize = autoresize.New(autoresize.Config{Self: b.self, SplitAfter: b.cfg.SplitAfter}, autoresize.Deps{
		ControlPlane: b.cp, Rates: b.rates, CountBacklogs: b.groups.CountBacklogs,
		Replace: b.coord.ReplaceAutomatically, Logger: b.log,
	})
	b.decommission = decommission.New(decommission.Deps{
		Self: b.self, ControlPlane: b.cp, Brokers: b.listBrokersWithSpace, Forget: b.members.Forget, Logger: b.log,
	})
	b.slot = decommission.NewSlot(decommission.SlotDeps{
		Self: b.self, State: b.cp.CachedState, SetState: b.cp.SetBrokerState, Brokers: b.history.Brokers,
		Probe: b.node.ProbeBroker, ReadSurvey: b.surveyor().Read, Logger: b.log, IsNew: b.joined.At != "",
	})
	b.scaleIn = b.newScaleIn()
	view := b.newClusterView()
	b.examiner = b.newExaminer(view)
	b.stats = b.newStats()
	b.users = b.newUsers()
	b.former = b.newFormer()
	appender := produce.New(produce.Deps{
		Self:          b.self,
		Topics:        b.cp,
		SegmentOpener: b.coord,
		Router:        b.router,
		Cluster:       b.cp,
		AppendIf:      b.router.AppendIf,
		ReadLast:      pages.ReadLast,
		Scan:          pages.ScanRange,
		Logger:        b.log,
		ZoneOf:        zoneMap.Of,
		API:           b.apiURLOf,
		Servers:       b.listAPIURLs,
		AdmitSpace:    b.space.Admit,
		OpenInReserve: b.coord.OpenInReserve,
		CheckQuorum:   b.checkQuorum,
		Observe:       b.telemetry.Produced,
		Trace:         b.listTraceHooks().produce,

		IsUncommitted:     b.replicas.IsUncommitted,
		IsCongested:       b.replicas.IsCongested,
		IsDiskSlow:        b.store.IsDiskSlow,
		Queue:             b.router.Queue,
		Flush:             b.router.Flush,
		AssumePartitioner: b.cp.AssumePartitioner,
		AddMisfits:        b.cp.AddMisfits,
		ObserveCondition:  b.telemetry.ProducedIf,
		Former:            b.former,
		Schemas:           b.schemas,
		ObserveValidation: b.telemetry.Validated,
	})
	b.backEdges.appender.Bind(appender)
	b.transactions = b.newTransactions(appender)
	b.backEdges.transactions.Bind(b.transactions)
	adminAPI := admin.New(admin.Deps{
		ControlPlane:  b.cp,
		Cluster:       b.cp,
		LevelRaise:    b.levelRaise,
		Vnodes:        b.cp.Splitter,
		Stats:         b.stats,
		Peers:         view,
		Local:         view,
		Kafka:         b.viewKafka(),
		Examiner:      b.examiner,
		ClusterName:   b.cfg.ClusterName,
		Tier:          b.tier,
		Restore:       b.tier.Restore,
		Undeleter:     b.tier.Undeleter,
		Users:         b.users,
		PurgeTopic:    b.tier.Sweep.PurgeTopic,
		NewKeySource:  pages.NewKeySource,
		SampleMisfits: appender.SampleMisfits,
		Logger:        b.log,
		Compactor:     b.tier.Compact,
		Sweep:         b.tier.Sweep.SweepBuckets,
		ReadFolded:    b.tier.Buckets.Page,
		Plan:          b.previewTiering,
		Version:       b.cfg.Version,
		Buckets:       b.cfg.BucketAllowlist(),
		OwnBucket:     b.tier.Topics.Bucket,
		ClockFault:    b.tier.Topics.ClockFault,
		GuardLayout:   b.transactions.GuardLayout, GuardConversion: b.transactions.GuardConversion,
		Fetch: pages.Fetch,
	})
	b.healthWatch = admin.NewHealthWatch(adminAPI, b.isHealthReporter)
	b.mirrors = mirrors.New(mirrors.Deps{
		ControlPlane: b.cp, Coordinator: view, GuardLayout: b.transactions.GuardLayout,
		Append: appender.AppendCopies, AppendLate: appender.AppendLate, ReadEnds: pages.ReadEnds,
	})
	api := rpc.Services{
		Produce:     appender,
		Bundle:      appender,
		Conditional: appender,
		Fetch:       pages,
		Feed:        pages,
		Group:       b.groups,
		Access:      b.users,
		Compaction:  adminAPI,
		Mirror:      b.mirrors,
		Transaction: b.transactions,
		Schema:      b.schemas,
		Admin:       adminAPI,
		Routes:      rest.Routes(rest.Deps{Store: b.cp, Schemas: b.schemas, Logger: b.log}),
	}
	b.wireKafka(appender, adminAPI)
	return ingest.Mount(fetch.MountRoutes(api, pages), appender, ingest.NewReporter(b.log, b.telemetry))
}

func (b *Broker) registerGauges() error {
	return b.telemetry.Observe(telemetry.Gauges{
		Journal:       b.store.Stats,
		AccessMode:    b.gate.Mode,
		Brokers:       b.listMonitoredBrokers,
		Health:        b.healthWatch.Latest,
		StorageFailed: func() bool { return b.store.Failed() != nil },
		DiskFull:      b.isAnyDiskFull,
		Disk:          b.readDiskSpace,
		DiskReserve:   b.store.CheckSpace,
		Serving:       func() int { return len(b.replicas.Serving()) },
		Topics:        b.countUserTopics,
		Leaderless:    func() int { return b.cp.Status().Leaderless },
		Offline: func() (n int) {
			for _, r := range b.cp.CachedState().Brokers {
				if r.Boot > 0 && b.offlineFor(r.ID) > 0 {
					n++
				}
			}
			return n
		},
		Tier: func() telemetry.Tier {
			st := b.tier.Status()
			return telemetry.Tier{
				WaitingBytes:     st.Bytes,
				BacklogGrowth:    st.BacklogGrowth,
				StoredBytes:      st.TieredBytes,
				Oldest:           st.Oldest,
				OldestDrain:      st.OldestDrain,
				BackupAge:        b.tier.Backup.Age(),
				FailingBackups:   len(st.FailingBackups),
				Adopting:         st.Adopting,
				FailingAdoptions: len(st.FailingAdoptions),
				ForeignBytes:     st.ForeignBytes,
				Missing:          st.Missing,
				Folded:           st.Folded,
				FoldedAudit:      st.FoldedAudit,
				Trusted:          st.Clock == "",
			}
		},
		Short: func() (int, int64) {
			s := b.repair.CountUnderReplicated(true)
			return s.Segments + s.Open + b.countSegmentsBehind(), s.Missing
		},
		Compaction:      func() telemetry.Compaction { return telemetry.Compaction(b.tier.Compact.Stats()) },
		Transactions:    func() telemetry.Transactions { return telemetry.Transactions(b.transactions.Stats()) },
		SchemaBytes:     func() int { return b.cp.CachedSchemas().CountBytes() },
		Reserved:        b.admission.Reserved,
		Feeds:           b.admission.CountFeeds,
		Windows:         b.pages.MeasureWindows,
		Resources:       b.measureResources,
		Users:           b.gate.UserUsage,
		Survey:          b.surveyor().Cached,
		Blocked:         func() int { return len(b.coord.AllBlocked()) },
		HeldTopics:      func() int { return len(b.cp.CachedHolds()) },
		Lags:            b.replicas.Lags,
		Groups:          b.groupLags,
		Mirrors:         b.listMirrorLags,
		TopicName:       b.topicName,
		SealedSizes:     b.listSealedSizes,
		OpenSizes:       b.listOpenSizes,
		CertificateEnds: b.net.certificateExpiry(),

		KafkaConnections: b.kafka.Connections,
		KafkaJumps:       b.kafka.Jumps,
		KafkaKeyless:     b.kafka.KeylessRecords,
	})
}

func (b *Broker) newTransactions(appender *produce.Service) *transactions.Service {
	return transactions.New(transactions.Config{
		Self: b.self, MaxTimeout: b.cfg.TransactionMaxTimeout, MaxBytes: b.cfg.TransactionMaxBytes,
	}, transactions.Deps{
		Supervisor:   b.supervisor,
		ControlPlane: b.cp, Produce: appender, Admission: b.admission, Logger: b.log,
		Replicas:        router.InZone{Router: b.router},
		PreparePosition: b.groups.PreparePosition, SaveProducers: b.tier.Compact.SaveProducers,
		Impaired: b.isImpaired, ClockFault: b.clock.Fault, NextPolicy: b.coord.NextPolicy,
		RequestSeal: func(id storage.SegmentID) { b.coord.RequestSeal(id, replication.ReasonFlush) },
		CheckSpace:  b.space.CheckStaging,
	})
}

func (b *Broker) newSchemas() *schemas.Service {
	deps := schemas.Deps{Store: b.cp, RawBytesTime: func() storage.Time { return b.cp.CachedState().RawBytesTime() }}
	if b.cfg.SchemaRegistry.URL != "" {
		other := outsideregistry.New(b.cfg.SchemaRegistry, b.deps.Network.Dial, b.log)
		context.AfterFunc(b.backgroundCtx, other.Close)
		deps.Outside = other
	}
	return schemas.New(deps)
}

func (b *Broker) newFormer() *retrydedup.Loader {
	return retrydedup.New(retrydedup.Deps{
		History: b.replicas.History(), Topics: b.cp, Now: time.Now,
		CatchUp: func(ctx context.Context) error {
			_, err := b.cp.ReadAll(ctx)
			return err
		},
		RequestSeal: func(id storage.SegmentID) { b.coord.RequestSeal(id, replication.ReasonFlush) },
	})
}

func (b *Broker) findMaxAge(t *metadata.Topic) (_ time.Duration, limited bool) {
	policy, _ := b.cp.CachedState().PolicyOf(t)
	return policy.RetentionMaxAge.Value, policy.RetentionMaxAge.On
}
