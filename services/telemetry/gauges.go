package telemetry

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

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
	// Short returns the under-replicated segments and missing bytes of the topics that this broker coordinates.
	Short func() (segments int, missing int64)
	// Blocked counts the ranges of those topics that reject writes.
	Blocked func() int
	// Lags is how many bytes of the segments served here each follower has not confirmed.
	Lags func() map[storage.BrokerID]int64
	// Groups is how far the consumer groups of these topics are behind.
	Groups func() []GroupLag
	// TopicName finds the name of a topic that exists.
	TopicName func(storage.TopicUID) (string, bool)
	// Tier is the state of the object tier.
	Tier func() Tier
	// CertificateEnds returns the TLS certificate's expiry. If nil, the gauge is omitted.
	CertificateEnds func() time.Time
}

// Tier summarizes tiered storage and its upload backlog.
type Tier struct {
	WaitingBytes, StoredBytes uint64
	// Oldest is the age of the oldest acknowledged data that awaits upload.
	Oldest  time.Duration
	Missing int  // objects
	Trusted bool // this broker's clock
}

// GroupLag is how far a consumer group is behind: in records, and by the age of the oldest of them.
type GroupLag struct {
	Topic, Group string
	Records      uint64
	Oldest       time.Duration
	Expired      uint64 // records that retention deleted unread
}

// look holds the values of one scrape. Scrapes can run concurrently.
type look struct {
	journal             journal.Stats
	tier                Tier
	free, reserve       uint64
	short, blocked      int
	missing             int64
	storageFailed, full bool
	serving, topics     int
	leaderless          int
	left                time.Duration
}

func (t *Telemetry) look(g *Gauges) *look {
	l := &look{journal: g.Journal(), tier: g.Tier(), reserve: g.DiskReserve(), blocked: g.Blocked(), storageFailed: g.StorageFailed(), full: g.DiskFull(), serving: g.Serving(), topics: g.Topics(), leaderless: g.Leaderless()}
	l.free, _ = g.Disk()
	l.short, l.missing = g.Short()
	l.left = t.disk.left(time.Now(), l.free, l.reserve)
	return l
}

// observed collects observable instruments and their read functions.
type observed struct {
	meter metric.Meter
	all   []metric.Observable
	reads []func(metric.Observer, *look)
	errs  []error
}

func (s *observed) add(o metric.Observable, err error) {
	s.all, s.errs = append(s.all, o), append(s.errs, err)
}

func (s *observed) gauge(name, unit, about string) metric.Int64ObservableGauge {
	c, err := s.meter.Int64ObservableGauge(name, metric.WithUnit(unit), metric.WithDescription(about))
	s.add(c, err)
	return c
}

// count registers an observable counter without labels.
func (s *observed) count(name, unit, about string, read func(*look) uint64) {
	c, err := s.meter.Int64ObservableCounter(name, metric.WithUnit(unit), metric.WithDescription(about))
	s.add(c, err)
	s.reads = append(s.reads, func(o metric.Observer, l *look) { o.ObserveInt64(c, int64(read(l))) })
}

func (s *observed) show(name, unit, about string, read func(*look) int64) {
	c := s.gauge(name, unit, about)
	s.reads = append(s.reads, func(o metric.Observer, l *look) { o.ObserveInt64(c, read(l)) })
}

func flag(on bool) int64 {
	if on {
		return 1
	}
	return 0
}

// ObserveReady registers the readiness gauge. Call it once, early, so that a broker that never becomes ready is visible.
func (t *Telemetry) ObserveReady(ready func() bool) error {
	_, err := t.provider.Meter(scope).Int64ObservableGauge("malachi.ready", metric.WithUnit("1"), metric.WithDescription("1 if the broker is ready, as reported by /readyz."),
		metric.WithInt64Callback(func(_ context.Context, o metric.Int64Observer) error {
			o.Observe(flag(ready()))
			return nil
		}))
	return err
}

// Observe registers the gauges of an open broker. Once.
func (t *Telemetry) Observe(g Gauges) error {
	t.topics.name.Store(&g.TopicName)
	s := &observed{meter: t.provider.Meter(scope)}
	s.count("malachi.journal.groups", "{group}", "Group commits of the journal.", func(l *look) uint64 { return l.journal.Groups })
	s.count("malachi.journal.entries", "{entry}", "Batches made durable.", func(l *look) uint64 { return l.journal.Entries })
	s.count("malachi.journal.bytes", "By", "Bytes written to the journal, padding included.", func(l *look) uint64 { return l.journal.Bytes })
	s.count("malachi.journal.barriers", "{barrier}", "Journal fsyncs or equivalent durable writes.", func(l *look) uint64 { return l.journal.Barriers })
	s.show("malachi.journal.pending", "By", "Bytes journaled and not yet in segment files.", func(l *look) int64 { return max(l.journal.Pending, 0) })
	s.show("malachi.journal.files_in_use", "{file}", "Journal files that a restart would replay.", func(l *look) int64 { return int64(l.journal.FilesInUse) })
	s.show("malachi.storage.failed", "1", "1 after a write or fsync has failed.", func(l *look) int64 { return flag(l.storageFailed) })
	s.show("malachi.disk.full", "1", "1 while less than disk_reserve is free, or the Raft log has no space.", func(l *look) int64 { return flag(l.full) })
	s.show("malachi.disk.free", "By", "Free space on the disk of the data directory.", func(l *look) int64 { return int64(l.free) })
	s.show("malachi.disk.left", "s", "Time until only disk_reserve is free at the last hour's rate; one year if usage is not growing.", func(l *look) int64 { return int64(l.left / time.Second) })
	s.show("malachi.segments.serving", "{segment}", "Open segments for which this broker is the primary.", func(l *look) int64 { return int64(l.serving) })
	s.show("malachi.topics", "{topic}", "Topics that this broker coordinates.", func(l *look) int64 { return int64(l.topics) })
	s.show("malachi.metadata.leaderless", "{group}", "Metadata Raft groups for which this broker knows no leader. Their topics are unavailable.", func(l *look) int64 { return int64(l.leaderless) })
	s.show("malachi.segments.short", "{segment}", "Under-replicated segments of the topics that this broker coordinates.", func(l *look) int64 { return int64(l.short) })
	s.show("malachi.segments.missing", "By", "Size of the missing replicas of under-replicated segments.", func(l *look) int64 { return l.missing })
	s.show("malachi.ranges.blocked", "{range}", "Ranges that are not accepting writes, in the topics that this broker coordinates.", func(l *look) int64 { return int64(l.blocked) })
	s.show("malachi.tier.oldest_waiting", "s", "Age of the oldest acknowledged record that is not yet uploaded.", func(l *look) int64 { return int64(l.tier.Oldest / time.Second) })
	s.show("malachi.tier.waiting", "By", "Size of the sealed segments waiting for upload.", func(l *look) int64 { return int64(l.tier.WaitingBytes) })
	s.show("malachi.tier.stored", "By", "Size of all uploaded segments, according to the metadata.", func(l *look) int64 { return int64(l.tier.StoredBytes) })
	s.show("malachi.tier.missing", "{object}", "Objects that this broker's last check did not find in the bucket.", func(l *look) int64 { return int64(l.tier.Missing) })
	s.show("malachi.clock.trusted", "1", "1 while this broker's clock agrees with the others. Retention is suspended at 0.", func(l *look) int64 { return flag(l.tier.Trusted) })
	if ends := g.CertificateEnds; ends != nil {
		s.show("malachi.tls.certificate_end", "s", "Expiry time of the TLS certificate, as a Unix timestamp.", func(*look) int64 { return max(0, ends().Unix()) })
	}
	s.replicas(g.Lags)
	s.groups(g.Groups)
	if err := errors.Join(s.errs...); err != nil {
		return fmt.Errorf("make gauges: %w", err)
	}
	_, err := s.meter.RegisterCallback(func(_ context.Context, o metric.Observer) error {
		l := t.look(&g)
		for _, r := range s.reads {
			r(o, l)
		}
		return nil
	}, s.all...)
	return err
}

func (s *observed) replicas(lags func() map[storage.BrokerID]int64) {
	lag := s.gauge("malachi.replica.lag", "By", "Bytes that a follower has not acknowledged, in segments for which this broker is the primary.")
	s.reads = append(s.reads, func(o metric.Observer, _ *look) {
		for to, n := range lags() {
			o.ObserveInt64(lag, n, metric.WithAttributes(attribute.String("broker", to.String())))
		}
	})
}

// others aggregates the series beyond the cardinality limit. It is not a valid topic name.
const others = "_others"

func (s *observed) groups(lags func() []GroupLag) {
	records := s.gauge("malachi.group.lag_records", "{record}", "Records after a consumer group's committed position. Reported by the topic's coordinator.")
	oldest := s.gauge("malachi.group.lag", "s", "Age of a consumer group's oldest uncommitted record.")
	expired := s.gauge("malachi.group.expired_records", "{record}",
		"Records that retention deleted before a consumer group committed them, until the group passes the gap.")
	s.reads = append(s.reads, func(o metric.Observer, _ *look) {
		tell := func(l GroupLag) {
			of := metric.WithAttributeSet(attribute.NewSet(attribute.String("topic", l.Topic), attribute.String("group", l.Group)))
			o.ObserveInt64(records, int64(l.Records), of)
			o.ObserveInt64(expired, int64(l.Expired), of)
			o.ObserveInt64(oldest, int64(l.Oldest/time.Second), of)
		}
		all := lags()
		for _, l := range all[:min(len(all), maxSeries)] {
			tell(l)
		}
		if len(all) > maxSeries {
			rest := GroupLag{Topic: others, Group: others}
			for _, l := range all[maxSeries:] {
				rest.Records, rest.Oldest = rest.Records+l.Records, max(rest.Oldest, l.Oldest)
				rest.Expired += l.Expired
			}
			tell(rest)
		}
	})
}
