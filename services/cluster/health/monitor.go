package health

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/storage"
)

// Config of a Monitor.
type Config struct {
	Self storage.BrokerID
	// Interval is the length of a round, and the timeout of a probe. Required.
	Interval time.Duration
}

// Deps are a Monitor's collaborators. All are required; only Probe may block.
type Deps struct {
	Logger *slog.Logger
	// Peers returns the other brokers of the cluster. Only Run calls it.
	Peers func() []storage.BrokerID
	// Absent reports whether a broker counts as down. It gets no verdict, but is
	// still probed and reported: it may only look down from here.
	Absent func(storage.BrokerID) bool
	// Probe returns the result of Monitor.Report on another broker.
	Probe func(context.Context, storage.BrokerID) (Report, error)
	// DiskDelay returns how long the oldest pending test write has taken.
	DiskDelay func() time.Duration
	// ReadOnly reports whether a broker's disk is full or has failed. It must
	// also know that of a broker that cannot be probed from here.
	ReadOnly func(storage.BrokerID) bool
	// SegmentsBehind counts the open segments that this broker serves with a
	// lagging follower, which only their primary knows.
	SegmentsBehind func() int
	// Space returns the last measurement of the data disk, or nil.
	Space func() *space.Report
}

// Monitor probes the other brokers in rounds and keeps a verdict on each, this
// one included. It is safe for concurrent use, and only Run blocks.
type Monitor struct {
	cfg  Config
	deps Deps

	// Only Run uses these.
	round int
	peers []*peer

	mu          sync.Mutex
	unreachable []storage.BrokerID          // replaced, never modified
	relayed     map[storage.BrokerID]Report // likewise
	peersBehind int                         // the sum of the peers' last SegmentsBehind
	verdicts    map[storage.BrokerID]verdict
	healthy     context.Context
	degrade     context.CancelCauseFunc
}

// NewMonitor returns a monitor for which all brokers are healthy.
func NewMonitor(cfg Config, deps Deps) *Monitor {
	m := &Monitor{cfg: cfg, deps: deps}
	m.healthy, m.degrade = context.WithCancelCause(context.Background())
	return m
}

// Report returns this broker's observations. The caller must not modify them.
func (m *Monitor) Report() Report {
	hung := m.DiskHung()
	report := Report{
		DiskStalled: hung || m.deps.DiskDelay() > m.cfg.Interval, DiskHung: hung,
		SegmentsBehind: m.deps.SegmentsBehind(),
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	report.Unreachable, report.Relayed = m.unreachable, m.relayed
	return report
}

// SegmentsBehind returns the sum of Report.SegmentsBehind over this broker and
// those that answered its last probe.
func (m *Monitor) SegmentsBehind() int {
	own := m.deps.SegmentsBehind()
	m.mu.Lock()
	defer m.mu.Unlock()
	return own + m.peersBehind
}

// DiskHung reports whether a local disk has stalled for long enough to degrade
// this broker, even if no other broker can take over.
func (m *Monitor) DiskHung() bool { return m.deps.DiskDelay() > confirmSweeps*m.cfg.Interval }

// Reason returns why a broker is degraded, or "" if it is not.
func (m *Monitor) Reason(id storage.BrokerID) string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.verdicts[id].reason
}

// Impaired reports whether a broker is degraded or missed its last probe.
func (m *Monitor) Impaired(id storage.BrokerID) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.verdicts[id].reason != "" || slices.Contains(m.unreachable, id)
}

// WhileHealthy returns a context that is cancelled once this broker is degraded.
// Its cause wraps storage.ErrUnavailable.
func (m *Monitor) WhileHealthy() context.Context {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.healthy
}

// Run probes until ctx ends.
func (m *Monitor) Run(ctx context.Context) {
	for ctx.Err() == nil {
		round, cancel := context.WithTimeout(ctx, m.cfg.Interval)
		responses := m.probePeers(round)
		for id, reason := range m.updateVerdicts(m.collectReports(responses)) {
			if reason == "" {
				m.deps.Logger.InfoContext(ctx, "broker is no longer degraded", "broker", id.String())
			} else {
				m.deps.Logger.WarnContext(ctx, "broker is degraded", "broker", id.String(), "reason", reason)
			}
		}
		<-round.Done()
		cancel()
	}
}

// probePeers makes the probes of one round concurrently, and returns their responses.
func (m *Monitor) probePeers(ctx context.Context) (responses []Report) {
	m.round++
	m.peers = orderPeers(m.cfg.Self, m.deps.Peers(), m.peers)
	targets := chooseTargets(m.peers)
	responses = make([]Report, len(targets))
	var probes each.Group
	for i, p := range targets {
		probes.Go(func() {
			response, err := m.deps.Probe(ctx, p.id)
			responses[i] = response
			response.Relayed = nil // it is used in this round only
			p.round, p.report, p.failed = m.round, response, err != nil
		})
	}
	probes.Wait()
	for _, p := range m.peers {
		p.isAccused = slices.ContainsFunc(responses, func(r Report) bool { return r.Relayed[p.id].DiskStalled })
	}
	return responses
}

// collectReports returns the last report of each live broker, including this one. responses are
// those of this round.
func (m *Monitor) collectReports(responses []Report) map[storage.BrokerID]Report {
	reports, relayed := map[storage.BrokerID]Report{}, map[storage.BrokerID]Report{}
	var unreachable []storage.BrokerID
	behind := 0
	for _, p := range m.peers {
		last := p.report
		report := Report{DiskStalled: last.DiskStalled, DiskHung: last.DiskHung, Unreachable: last.Unreachable}
		if report.hasFault() {
			relayed[p.id] = report
		} else if p.failed {
			report = findRelayed(p.id, responses)
		}
		if !m.deps.Absent(p.id) {
			reports[p.id] = report
			behind += last.SegmentsBehind
		}
		if p.failed {
			unreachable = append(unreachable, p.id)
		}
	}
	m.mu.Lock()
	m.unreachable, m.relayed, m.peersBehind = unreachable, relayed, behind
	m.mu.Unlock()
	reports[m.cfg.Self] = m.Report()
	return reports
}

// updateVerdicts applies one round of reports, and returns the reasons that changed. If this broker
// becomes degraded, it also cancels m.healthy, which ends the broker's reads.
func (m *Monitor) updateVerdicts(reports map[storage.BrokerID]Report) map[storage.BrokerID]string {
	diagnosis := diagnose(reports, m.deps.ReadOnly)
	next := map[storage.BrokerID]verdict{}
	changed := map[storage.BrokerID]string{}
	m.mu.Lock()
	defer m.mu.Unlock()
	for id, report := range reports {
		next[id] = m.verdicts[id].applyDiagnosis(diagnosis[id], report.DiskHung, countSweepRounds(len(m.peers)))
		if next[id].reason != m.verdicts[id].reason {
			changed[id] = next[id].reason
		}
	}
	m.verdicts = next
	if reason, ok := changed[m.cfg.Self]; ok {
		if m.healthy.Err() != nil {
			m.healthy, m.degrade = context.WithCancelCause(context.Background())
		}
		if reason != "" {
			m.degrade(fmt.Errorf("this broker is degraded (%s); use another one: %w", reason, storage.ErrUnavailable))
		}
	}
	return changed
}
