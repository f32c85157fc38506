package replica

import (
	"github.com/malachilog/malachi/internal/core/traffic"
	"github.com/malachilog/malachi/storage"
)

// Traffic returns the traffic since the last call for each range served here, omitting idle ranges.
// The keys of the ranges in sampled are sampled in the next period. The caller must not modify that
// map afterwards.
func (s *Service) Traffic(sampled map[storage.RangeID]bool) map[storage.RangeID]traffic.Counts {
	var out map[storage.RangeID]traffic.Counts
	withLock(&s.mu, func() {
		out = s.pastTraffic
		s.pastTraffic, s.sampled = map[storage.RangeID]traffic.Counts{}, sampled
	})
	for _, p := range s.metered.takeAll() {
		t := p.takeTraffic(sampled[p.id.Range])
		if t != (traffic.Counts{}) {
			out[p.id.Range] = out[p.id.Range].Plus(t)
		}
		// The next call may start or end its sampling.
		if t != (traffic.Counts{}) || (sampled[p.id.Range] && s.hasPrimary(p)) {
			s.metered.add(p)
		}
	}
	return out
}

func (p *primary) takeTraffic(samplesNext bool) traffic.Counts {
	var taken traffic.Meter
	withLock(&p.mu, func() {
		taken = p.meter.Take()
		if samplesNext {
			p.meter.StartSampling()
		}
	})
	return taken.Estimate()
}

// saveTraffic keeps the counts of a segment that is no longer served for the next call of Traffic.
func (s *Service) saveTraffic(p *primary) {
	t := p.takeTraffic(false)
	if t == (traffic.Counts{}) {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pastTraffic[p.id.Range] = s.pastTraffic[p.id.Range].Plus(t)
}
