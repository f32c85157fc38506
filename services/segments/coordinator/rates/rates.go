// Package rates gives every coordinator the write rates of all ranges of the cluster.
//
// A primary reports what it has counted to each leader of a metadata shard. The leader adds up the
// reports of all brokers, so what it knows of a range does not depend on who the primary is. Only
// ranges with writes are reported, and an idle broker sends nothing.
//
// Rates decide only where segments go, and when ranges split or merge. A lost report is therefore
// not repeated. Run owns all goroutines, and the methods are safe for concurrent use.
package rates

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

const (
	// There are reportsPerSplit reports in split_after, and at least one in maxPeriod.
	reportsPerSplit = 12
	maxPeriod       = 5 * time.Second
	// samplesPerReport is how often the meters are read for a report. Each time, a few batches of
	// each sampled range are decoded.
	samplesPerReport = 5
	// reportTimeout is short, because a coordinator that does not respond delays the next report.
	reportTimeout = 2 * time.Second
)

// Config of a Service.
type Config struct {
	Self storage.BrokerID
	// SplitAfter is the setting split_after.
	SplitAfter time.Duration
}

// Shards finds the leaders of the metadata shards.
type Shards interface {
	Vnodes() []uint32
	LeaderOf(vnode uint32) (storage.BrokerID, bool)
}

// Deps are the collaborators of a Service.
type Deps struct {
	// Traffic is replica.Service.Traffic.
	Traffic func(sampled map[storage.RangeID]bool) map[storage.RangeID]traffic.Counts
	Shards  Shards
	Peers   *rpc.Peers
	Logger  *slog.Logger
}

// Service sends and receives reports. It implements intrav1connect.TrafficServiceHandler.
type Service struct {
	cfg     Config
	deps    Deps
	period  time.Duration
	began   time.Time // the table's times count from here, on the monotonic clock
	latest  atomic.Pointer[traffic.Snapshot]
	updated chan struct{}

	mu     sync.Mutex
	table  *traffic.Table
	sample []*intrav1.RangeKey // see SetSampled; replaced, and never modified
}

// New returns a service. It does no I/O.
func New(cfg Config, deps Deps) *Service {
	period := min(cfg.SplitAfter/reportsPerSplit, maxPeriod)
	s := &Service{
		cfg: cfg, deps: deps, period: period, began: time.Now(), updated: make(chan struct{}, 1),
		table: traffic.NewTable(period, 0),
	}
	s.latest.Store(&traffic.Snapshot{})
	return s
}

// Snapshot returns the latest rates. They are empty on a broker that leads no shard.
func (s *Service) Snapshot() *traffic.Snapshot { return s.latest.Load() }

// Updated returns a channel that receives after each new snapshot. It is for one receiver.
func (s *Service) Updated() <-chan struct{} { return s.updated }

// SetSampled asks the primaries of ranges to sample their keys, instead of those of the last call.
func (s *Service) SetSampled(ids []storage.RangeID) {
	var keys []*intrav1.RangeKey
	for _, id := range ids {
		keys = append(keys, rpc.RangeKey(id))
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sample = keys
}

// Run sends this broker's reports and updates the snapshot, until ctx is done.
func (s *Service) Run(ctx context.Context) {
	interval := s.period / samplesPerReport
	tick := time.NewTicker(interval)
	defer tick.Stop()
	counts, since := map[storage.RangeID]traffic.Counts{}, time.Now()
	var sampled map[storage.RangeID]bool
	var sampledAt time.Time
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		for id, c := range s.deps.Traffic(sampled) {
			counts[id] = counts[id].Plus(c)
		}
		now := time.Now()
		elapsed := now.Sub(since)
		if elapsed < s.period-interval/2 {
			continue
		}
		s.publish()
		if len(counts) > 0 {
			sampled, sampledAt = s.send(ctx, encodeReport(counts, elapsed)), now
			counts = map[storage.RangeID]traffic.Counts{}
		} else if now.Sub(sampledAt) > s.cfg.SplitAfter { // only the response to a report updates it
			sampled = nil
		}
		since = now
	}
}

func (s *Service) publish() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.latest.Store(s.table.Advance(time.Since(s.began)))
	tasks.Notify(s.updated)
}

// send gives a report to all coordinators, and returns the ranges that they want sampled.
func (s *Service) send(ctx context.Context, report *intrav1.ReportTrafficRequest) map[storage.RangeID]bool {
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	to := s.listCoordinators()
	responses := make([]*intrav1.ReportTrafficResponse, len(to))
	each.Run(len(to), len(to), func(i int) {
		var err error
		if responses[i], err = s.call(ctx, to[i], report); err != nil {
			s.deps.Logger.DebugContext(ctx, "traffic was not reported", "broker", to[i].String(), "error", err)
		}
	})
	sampled := map[storage.RangeID]bool{}
	for _, response := range responses {
		for _, key := range response.GetSample() {
			if id, err := rpc.ParseRangeKey(key); err == nil {
				sampled[id] = true
			}
		}
	}
	return sampled
}

func (s *Service) listCoordinators() (ids []storage.BrokerID) {
	for _, v := range s.deps.Shards.Vnodes() {
		if b, ok := s.deps.Shards.LeaderOf(v); ok && !slices.Contains(ids, b) {
			ids = append(ids, b)
		}
	}
	return ids
}

func (s *Service) call(
	ctx context.Context, b storage.BrokerID, report *intrav1.ReportTrafficRequest,
) (*intrav1.ReportTrafficResponse, error) {
	if b == s.cfg.Self {
		return s.ReportTraffic(ctx, report)
	}
	peer, err := s.deps.Peers.Client(b)
	if err != nil {
		return nil, err
	}
	return intrav1connect.NewTrafficServiceClient(peer).ReportTraffic(ctx, report)
}

// ReportTraffic adds the report of a primary to the rates.
func (s *Service) ReportTraffic(
	_ context.Context, report *intrav1.ReportTrafficRequest,
) (*intrav1.ReportTrafficResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Since(s.began)
	for _, r := range report.GetRanges() {
		id, err := rpc.ParseRangeKey(r.GetRange())
		if err != nil {
			return nil, err
		}
		s.table.Add(id, decodeCounts(r), time.Duration(report.GetElapsed()), now)
	}
	return &intrav1.ReportTrafficResponse{Sample: s.sample}, nil
}

func encodeReport(counts map[storage.RangeID]traffic.Counts, elapsed time.Duration) *intrav1.ReportTrafficRequest {
	report := &intrav1.ReportTrafficRequest{Elapsed: int64(elapsed)}
	for id, c := range counts {
		r := &intrav1.RangeTraffic{Range: rpc.RangeKey(id), Bytes: c.Bytes, Records: c.Records}
		if c.Keys != nil {
			for _, part := range c.Keys {
				r.PartBytes, r.PartRecords = append(r.PartBytes, part.Bytes), append(r.PartRecords, part.Records)
			}
		}
		report.Ranges = append(report.Ranges, r)
	}
	return report
}

func decodeCounts(r *intrav1.RangeTraffic) traffic.Counts {
	c := traffic.Counts{Volume: traffic.Volume{Bytes: r.GetBytes(), Records: r.GetRecords()}}
	if len(r.GetPartBytes()) == traffic.Parts && len(r.GetPartRecords()) == traffic.Parts {
		c.Keys = &traffic.Keys{}
		for i := range c.Keys {
			c.Keys[i] = traffic.Volume{Bytes: r.GetPartBytes()[i], Records: r.GetPartRecords()[i]}
		}
	}
	return c
}
