package replica

import (
	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/storage"
)

// Traffic returns the traffic since the last call for each range served here, omitting idle ranges.
// The ranges in busy are sampled in the next period. It takes ownership of busy.
func (s *Service) Traffic(busy map[storage.RangeID]bool) map[storage.RangeID]traffic.Volume {
	var out map[storage.RangeID]traffic.Volume
	withLock(&s.mu, func() {
		out = s.pastTraffic
		s.pastTraffic, s.busy = map[storage.RangeID]traffic.Volume{}, busy
	})
	for _, p := range s.metered.takeAll() {
		t := p.takeTraffic(busy[p.id.Range])
		if t != (traffic.Volume{}) {
			out[p.id.Range] = out[p.id.Range].Plus(t)
		}
		// The next call may start or end its sampling.
		if t != (traffic.Volume{}) || (busy[p.id.Range] && s.hasPrimary(p)) {
			s.metered.add(p)
		}
	}
	return out
}

func (p *primary) takeTraffic(wanted bool) traffic.Volume {
	var m traffic.Meter
	withLock(&p.mu, func() { m = p.meter.TakeCounts(wanted) })
	return m.Estimate()
}

// saveTraffic keeps the counts of a segment that is no longer served for the next call of Traffic.
func (s *Service) saveTraffic(p *primary) {
	t := p.takeTraffic(false)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pastTraffic[p.id.Range] = s.pastTraffic[p.id.Range].Plus(t)
}
