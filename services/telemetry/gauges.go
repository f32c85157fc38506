package telemetry

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/cluster/redundancy"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/journal"
)

// Gauges holds callbacks that run at every scrape. They must not block.
type Gauges struct {
	Journal       func() journal.Stats
	StorageFailed func() bool
	DiskFull      func() bool
	Disk          func() (free, total uint64)
	DiskReserve   func() uint64 // free space below which writes are rejected
	Serving       func() int    // open segments served here
	Topics        func() int
	Leaderless    func() int // metadata groups without a leader
	Offline       func() int // registered brokers that are offline
	// Short returns the under-replicated segments and missing bytes of the topics that this broker
	// coordinates, plus the open segments that it serves with a lagging follower.
	Short func() (segments int, missing int64)
	// Reserved returns the memory that calls hold, by budget.
	Reserved func() map[string]int64
	// Feeds counts the open feeds, and Windows describes their windows. Both may be nil.
	Feeds   func() int64
	Windows func() fetch.WindowStats
	// Resources may be nil.
	Resources func() Resources
	// KafkaConnections returns the open connections of the Kafka listener.
	KafkaConnections func() int64
	// KafkaJumps counts the gaps that Kafka consumers have crossed. KafkaConnections requires it.
	KafkaJumps func() uint64
	// KafkaKeyless counts the records without a key that Kafka producers have written to compacted
	// topics. KafkaConnections requires it.
	KafkaKeyless func() uint64
	// AccessMode says whether grants are checked.
	AccessMode func() access.Mode
	// Users returns what each user has been charged.
	Users func() []gate.UserUsage
	// Survey describes the redundancy of the whole cluster.
	Survey func() *redundancy.Survey
	// Blocked counts the ranges of those topics that reject writes.
	Blocked func() int
	// HeldTopics counts the cluster's topics whose deletion is held.
	HeldTopics func() int
	// Lags is how many bytes of the segments served here each follower has not confirmed.
	Lags func() map[storage.BrokerID]int64
	// Groups is how far the consumer groups of these topics are behind.
	Groups func() []GroupLag
	// Mirrors lists the mirrors that this broker coordinates. If nil, their metrics are omitted.
	Mirrors func() []MirrorLag
	// TopicName finds the name of a topic that exists.
	TopicName func(storage.TopicUID) (string, bool)
	// SealedSizes lists the topics that this broker coordinates, and OpenSizes the topics whose
	// open segments it serves. If they are nil, their metrics are omitted.
	SealedSizes, OpenSizes func() []TopicSize
	// Tier is the state of the object tier.
	Tier func() Tier
	// Compaction is the state of compaction and erasure.
	Compaction func() Compaction
	// Transactions is the state of transactions. If nil, their metrics are omitted.
	Transactions func() Transactions
	// SchemaBytes returns the size of the schema registry. If nil, the gauge is omitted.
	SchemaBytes func() int
	// Brokers lists the cluster's brokers, and Health is admin.HealthWatch.Latest. Both may be nil.
	Brokers func() []Broker
	Health  func() *v1.ClusterHealth
	// CertificateEnds returns the TLS certificate's expiry. If nil, the gauge is omitted.
	CertificateEnds func() time.Time
}

// Tier summarizes tiered storage and its upload backlog.
type Tier struct {
	WaitingBytes, StoredBytes uint64
	// BacklogGrowth is in bytes per second, and counts only this broker's replicas.
	BacklogGrowth uint64
	// BackupAge is the age of the time until which the buckets are complete, or 0.
	BackupAge time.Duration
	// OldestDrain is the age of the oldest running final upload of a deleted topic, or 0.
	OldestDrain time.Duration
	// Oldest is the age of the oldest acknowledged data that awaits upload.
	Oldest  time.Duration
	Missing int // objects
	Folded  int // segments
	// FailingBackups counts the metadata objects that this broker keeps failing to write.
	FailingBackups int
	// Adopting counts the cluster's unfinished adoptions, and FailingAdoptions those that keep
	// failing on this broker. ForeignBytes is the size of the objects in the source of a restore.
	Adopting, FailingAdoptions int
	ForeignBytes               uint64
	// FoldedAudit is the age of the last complete check of the objects of folded segments.
	FoldedAudit time.Duration
	Trusted     bool // this broker's clock
}

// GroupLag is how far a consumer group is behind: in records, and by the age of the oldest of them.
type GroupLag struct {
	Topic, Group string
	Records      uint64
	Oldest       time.Duration
	Expired      uint64 // records that retention deleted unread
	Members      int
	StuckRange   *v1.RangeNumber // nil unless one range has most of an old lag
}

// snapshot holds the values of one scrape. Scrapes can run concurrently.
type snapshot struct {
	journal             journal.Stats
	tier                Tier
	compaction          Compaction
	free, reserve       uint64
	short, blocked      int
	held                int
	missing             int64
	storageFailed, full bool
	serving, topics     int
	leaderless, offline int
	left                time.Duration
}

func (t *Telemetry) takeSnapshot(g *Gauges) *snapshot {
	l := &snapshot{
		journal:       g.Journal(),
		tier:          g.Tier(),
		compaction:    g.Compaction(),
		reserve:       g.DiskReserve(),
		blocked:       g.Blocked(),
		held:          g.HeldTopics(),
		storageFailed: g.StorageFailed(),
		full:          g.DiskFull(),
		serving:       g.Serving(),
		topics:        g.Topics(),
		leaderless:    g.Leaderless(),
		offline:       g.Offline(),
	}
	l.free, _ = g.Disk()
	l.short, l.missing = g.Short()
	l.left = t.disk.timeToFull(time.Now(), l.free, l.reserve)
	return l
}

// instrumentSet collects observable instruments and their read functions.
type instrumentSet struct {
	meter metric.Meter
	all   []metric.Observable
	reads []func(metric.Observer, *snapshot)
	errs  []error
}

func (s *instrumentSet) add(o metric.Observable, err error) {
	s.all, s.errs = append(s.all, o), append(s.errs, err)
}

func (s *instrumentSet) newGauge(name, unit, description string) metric.Int64ObservableGauge {
	c, err := s.meter.Int64ObservableGauge(name, metric.WithUnit(unit), metric.WithDescription(description))
	s.add(c, err)
	return c
}

func (s *instrumentSet) newCounter(name, unit, description string) metric.Int64ObservableCounter {
	c, err := s.meter.Int64ObservableCounter(name, metric.WithUnit(unit), metric.WithDescription(description))
	s.add(c, err)
	return c
}

// addCounter registers an observable counter without labels.
func (s *instrumentSet) addCounter(name, unit, description string, read func(*snapshot) uint64) {
	c := s.newCounter(name, unit, description)
	s.reads = append(s.reads, func(o metric.Observer, l *snapshot) { o.ObserveInt64(c, int64(read(l))) })
}

func (s *instrumentSet) addGauge(name, unit, description string, read func(*snapshot) int64) {
	c := s.newGauge(name, unit, description)
	s.reads = append(s.reads, func(o metric.Observer, l *snapshot) { o.ObserveInt64(c, read(l)) })
}

func boolToInt(on bool) int64 {
	if on {
		return 1
	}
	return 0
}

// ObserveReady registers the readiness gauge. Call it once, early, so that a broker that never
// becomes ready is visible.
func (t *Telemetry) ObserveReady(ready func() bool) error {
	_, err := t.provider.Meter(scope).Int64ObservableGauge("malachi.ready", metric.WithUnit("1"),
		metric.WithDescription("1 if the broker is ready, as reported by /readyz."),
		metric.WithInt64Callback(func(_ context.Context, o metric.Int64Observer) error {
			o.Observe(boolToInt(ready()))
			return nil
		}))
	return err
}

// Observe registers the gauges of an open broker. Once.
func (t *Telemetry) Observe(g Gauges) error {
	t.topics.name.Store(&g.TopicName)
	s := &instrumentSet{meter: t.provider.Meter(scope)}
	s.addCounter("malachi.journal.groups", "{group}", "Group commits of the journal.", func(l *snapshot) uint64 {
		return l.journal.Groups
	})
	s.addCounter("malachi.journal.entries", "{entry}", "Batches made durable.", func(l *snapshot) uint64 {
		return l.journal.Entries
	})
	s.addCounter("malachi.journal.bytes", "By", "Bytes written to the journal, padding included.",
		func(l *snapshot) uint64 { return l.journal.Bytes })
	s.addCounter("malachi.journal.placed", "By", "Bytes of large appends that were written only to segment files.",
		func(l *snapshot) uint64 { return l.journal.Placed })
	s.addCounter("malachi.journal.barriers", "{barrier}", "Journal fsyncs or equivalent durable writes.",
		func(l *snapshot) uint64 { return l.journal.Barriers })
	s.addGauge("malachi.journal.pending", "By", "Bytes journaled and not yet in segment files.",
		func(l *snapshot) int64 { return max(l.journal.Pending, 0) })
	s.addGauge("malachi.journal.files_in_use", "{file}", "Journal files that a restart would replay.",
		func(l *snapshot) int64 { return int64(l.journal.FilesInUse) })
	s.addGauge("malachi.storage.failed", "1", "1 after a write or fsync has failed.", func(l *snapshot) int64 {
		return boolToInt(l.storageFailed)
	})
	s.addGauge("malachi.disk.full", "1", "1 while less than disk_reserve is free, or the Raft log has no space.",
		func(l *snapshot) int64 { return boolToInt(l.full) })
	s.addGauge("malachi.disk.free", "By", "Free space on the disk of the data directory.",
		func(l *snapshot) int64 { return int64(l.free) })
	s.addGauge("malachi.disk.left", "s",
		"Time until only disk_reserve is free at the last hour's rate; one year if usage is not growing.",
		func(l *snapshot) int64 { return int64(l.left / time.Second) })
	s.addGauge("malachi.segments.serving", "{segment}", "Open segments for which this broker is the primary.",
		func(l *snapshot) int64 { return int64(l.serving) })
	s.addGauge("malachi.topics", "{topic}", "Topics that this broker coordinates.", func(l *snapshot) int64 {
		return int64(l.topics)
	})
	s.addGauge("malachi.metadata.leaderless", "{group}",
		"Metadata Raft groups for which this broker knows no leader. Their topics are unavailable.",
		func(l *snapshot) int64 { return int64(l.leaderless) })
	s.addGauge("malachi.brokers.offline", "{broker}", "Registered brokers that this broker considers offline.",
		func(l *snapshot) int64 { return int64(l.offline) })
	s.addGauge("malachi.segments.short", "{segment}",
		"Under-replicated segments of the topics that this broker coordinates, plus the open segments that it "+
			"serves with a lagging follower.",
		func(l *snapshot) int64 { return int64(l.short) })
	s.addGauge("malachi.segments.missing", "By", "Size of the missing replicas of under-replicated segments.",
		func(l *snapshot) int64 { return l.missing })
	s.addGauge("malachi.retention.held_topics", "{topic}",
		"Topics in the cluster that will keep fewer records when the hold on an unconfirmed change ends.",
		func(l *snapshot) int64 { return int64(l.held) })
	s.addGauge("malachi.ranges.blocked", "{range}",
		"Ranges that are not accepting writes, in the topics that this broker coordinates.", func(l *snapshot) int64 {
			return int64(l.blocked)
		})
	s.addGauge("malachi.tier.oldest_waiting", "s", "Age of the oldest acknowledged record that is not yet uploaded.",
		func(l *snapshot) int64 { return int64(l.tier.Oldest / time.Second) })
	s.addGauge("malachi.tier.oldest_drain", "s",
		"Age of the cluster's oldest running final upload of a deleted topic, or 0.",
		func(l *snapshot) int64 { return int64(l.tier.OldestDrain / time.Second) })
	s.addGauge("malachi.tier.backup_age", "s",
		"Age of the time until which the buckets are complete. One broker reports it, and the others report 0.",
		func(l *snapshot) int64 { return int64(l.tier.BackupAge / time.Second) })
	s.addGauge("malachi.tier.waiting", "By", "Size of the sealed segments waiting for upload.",
		func(l *snapshot) int64 { return int64(l.tier.WaitingBytes) })
	s.addGauge("malachi.tier.backlog_growth", "By/s",
		"Recent growth of this broker's replicas that are overdue for upload, or 0 if uploads keep up.",
		func(l *snapshot) int64 { return int64(l.tier.BacklogGrowth) })
	s.addGauge("malachi.tier.stored", "By", "Size of all uploaded segments, according to the metadata.",
		func(l *snapshot) int64 { return int64(l.tier.StoredBytes) })
	s.addGauge("malachi.tier.missing", "{object}",
		"Objects and pages that this broker's last check did not find in the bucket.",
		func(l *snapshot) int64 { return int64(l.tier.Missing) })
	s.addGauge("malachi.tier.failing_backups", "{object}",
		"Backups of topics, groups, policies and schemas that this broker has failed to write for over a minute.",
		func(l *snapshot) int64 { return int64(l.tier.FailingBackups) })
	s.addGauge("malachi.tier.adopting_topics", "{topic}",
		"Restored or undeleted topics in the cluster whose adoption has not finished.",
		func(l *snapshot) int64 { return int64(l.tier.Adopting) })
	s.addGauge("malachi.tier.foreign", "By", "Size of the objects that topics read from the source of a restore.",
		func(l *snapshot) int64 { return int64(l.tier.ForeignBytes) })
	s.addGauge("malachi.tier.failing_adoptions", "{topic}",
		"Topics that this broker has failed to adopt for over a minute.",
		func(l *snapshot) int64 { return int64(l.tier.FailingAdoptions) })
	s.addGauge("malachi.tier.folded", "{segment}", "Segments whose metadata entries are in pages in the bucket.",
		func(l *snapshot) int64 { return int64(l.tier.Folded) })
	s.addGauge("malachi.tier.folded_audit_age", "s",
		"Time since this broker began its last complete check of the objects of folded segments.",
		func(l *snapshot) int64 { return int64(l.tier.FoldedAudit / time.Second) })
	s.addGauge("malachi.clock.trusted", "1",
		"1 while this broker's clock agrees with the others. Retention is suspended at 0.", func(l *snapshot) int64 {
			return boolToInt(l.tier.Trusted)
		})
	if ends := g.CertificateEnds; ends != nil {
		s.addGauge("malachi.tls.certificate_end", "s",
			"Earliest expiry time of the TLS certificate, its issuers and the client CAs, as a Unix timestamp.",
			func(*snapshot) int64 { return max(0, ends().Unix()) })
	}
	if g.KafkaConnections != nil {
		s.addGauge("malachi.kafka.connections", "{connection}", "Open connections of the Kafka listener.",
			func(*snapshot) int64 { return g.KafkaConnections() })
		s.addCounter("malachi.kafka.offset_jumps", "{jump}",
			"Times that a Kafka consumer skipped lost or expired offsets without an error.",
			func(*snapshot) uint64 { return g.KafkaJumps() })
		s.addCounter("malachi.kafka.keyless_records", "{record}",
			"Records without a key that Kafka producers wrote to compacted topics. Compaction never removes them.",
			func(*snapshot) uint64 { return g.KafkaKeyless() })
	}
	if g.Transactions != nil {
		s.addTransactions(g.Transactions)
	}
	if g.Mirrors != nil {
		s.addMirrors(g.Mirrors)
	}
	if g.SchemaBytes != nil {
		s.addSchemas(g.SchemaBytes)
	}
	if g.Brokers != nil {
		s.addBrokers(g.Brokers)
		s.addHealth(g.Health, g.Brokers)
		s.addHotRanges(g.Health)
	}
	if g.SealedSizes != nil {
		s.addTopicSizes(g.SealedSizes, g.OpenSizes)
	}
	s.addCompaction()
	s.addRedundancy(g.Survey)
	s.addAdmission(g.Reserved, g.Users)
	s.addFeeds(g.Feeds, g.Windows)
	s.addResources(g.Resources)
	s.addAccessMode(g.AccessMode)
	s.addReplicaLag(g.Lags)
	s.addGroupLag(g.Groups)
	if err := errors.Join(s.errs...); err != nil {
		return fmt.Errorf("make gauges: %w", err)
	}
	_, err := s.meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		l := t.takeSnapshot(&g)
		for _, r := range s.reads {
			r(o, l)
		}
		return nil
	}, s.all...)
	return err
}

func (s *instrumentSet) addRedundancy(survey func() *redundancy.Survey) {
	improvable := s.newGauge("malachi.redundancy.improvable", "{set}",
		"Raft groups, open segments and sealed segments without an object that are less redundant than their policy "+
			"and the live brokers allow. Every broker reports the whole cluster.")
	critical := s.newGauge("malachi.redundancy.critical", "{domain}",
		"Brokers and zones whose failure would now stop a Raft group, a range or reads of a segment. "+
			"Every broker reports the whole cluster.")
	s.reads = append(s.reads, func(o metric.Observer, _ *snapshot) {
		observe := func(gauge metric.Int64ObservableGauge, kind string, n int) {
			o.ObserveInt64(gauge, int64(n), metric.WithAttributes(attribute.String("kind", kind)))
		}
		countCritical := func(failures []redundancy.Failure) int {
			return len(slices.DeleteFunc(failures, func(f redundancy.Failure) bool { return f.Stops.Total() == 0 }))
		}
		now := survey()
		counts := now.Improvable()
		observe(improvable, "raft_group", counts.Groups)
		observe(improvable, "open_segment", counts.Open)
		observe(improvable, "sealed_segment", counts.Sealed)
		observe(critical, "broker", countCritical(now.BrokerFailures()))
		observe(critical, "zone", countCritical(now.ZoneFailures()))
	})
}

func (s *instrumentSet) addAccessMode(current func() access.Mode) {
	gauge := s.newGauge("malachi.access.mode", "{mode}", "1 for the cluster's access mode, and 0 for the others.")
	names := map[access.Mode]string{access.Open: "open", access.Audit: "audit", access.Enforce: "enforce"}
	s.reads = append(s.reads, func(o metric.Observer, _ *snapshot) {
		now := current()
		for mode, name := range names {
			var active int64
			if mode == now {
				active = 1
			}
			o.ObserveInt64(gauge, active, metric.WithAttributes(attribute.String("mode", name)))
		}
	})
}

func (s *instrumentSet) addReplicaLag(lags func() map[storage.BrokerID]int64) {
	lag := s.newGauge("malachi.replica.lag", "By",
		"Bytes that a follower has not acknowledged, in segments for which this broker is the primary.")
	s.reads = append(s.reads, func(o metric.Observer, _ *snapshot) {
		for to, n := range lags() {
			o.ObserveInt64(lag, n, metric.WithAttributes(attribute.String("broker", to.String())))
		}
	})
}

// overflowLabel aggregates the series beyond the cardinality limit. It is not a valid topic name.
const overflowLabel = "_others"

func (s *instrumentSet) addGroupLag(lags func() []GroupLag) {
	records := s.newGauge("malachi.group.lag_records", "{record}",
		"Records after a consumer group's committed position. Reported by the topic's coordinator.")
	oldest := s.newGauge("malachi.group.lag", "s", "Age of a consumer group's oldest uncommitted record.")
	expired := s.newGauge("malachi.group.expired_records", "{record}",
		"Records that retention deleted before a consumer group committed them, until the group passes the gap.")
	members := s.newGauge("malachi.group.members", "{member}", "Members of a consumer group.")
	stuck := s.newGauge("malachi.group.stuck_range_lag", "s",
		"The lag of a consumer group that is stuck on one range or partition. Other groups have no series.")
	s.reads = append(s.reads, func(o metric.Observer, _ *snapshot) {
		observeLag := func(l GroupLag) {
			attrs := metric.WithAttributeSet(attribute.NewSet(attribute.String("topic", l.Topic),
				attribute.String("group", l.Group)))
			o.ObserveInt64(records, int64(l.Records), attrs)
			o.ObserveInt64(expired, int64(l.Expired), attrs)
			o.ObserveInt64(members, int64(l.Members), attrs)
			o.ObserveInt64(oldest, int64(l.Oldest/time.Second), attrs)
			if l.StuckRange != nil {
				place := metric.WithAttributes(labelRange(l.StuckRange))
				o.ObserveInt64(stuck, int64(l.Oldest/time.Second), attrs, place)
			}
		}
		all := lags()
		for _, l := range all[:min(len(all), maxSeries)] {
			observeLag(l)
		}
		if len(all) > maxSeries {
			rest := GroupLag{Topic: overflowLabel, Group: overflowLabel}
			for _, l := range all[maxSeries:] {
				rest.Records, rest.Oldest = rest.Records+l.Records, max(rest.Oldest, l.Oldest)
				rest.Expired += l.Expired
				rest.Members += l.Members
			}
			observeLag(rest)
		}
	})
}
