package groups

import (
	"hash/maphash"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/storage/group"
)

// sampleEvery is how often a broker looks at the progress of members.
const sampleEvery = 2 * time.Second

// progress remembers when this broker first saw each member's current positions.
// The replicated state has no commit time per member. It is only for display.
type progress struct {
	seed    maphash.Seed
	members atomic.Pointer[map[group.MemberID]sample]
}

type sample struct {
	positions uint64 // a hash
	since     time.Time
}

// sampleGroup adds the members of g to samples.
func (p *progress) sampleGroup(g *group.Group, now time.Time, samples map[group.MemberID]sample) {
	hashes := map[group.MemberID]uint64{}
	for _, at := range g.Positions {
		hashes[at.Owner] += maphash.Comparable(p.seed, at.Position)
	}
	earlier := p.members.Load()
	for id, hash := range hashes {
		samples[id] = sample{hash, now}
		if earlier != nil && (*earlier)[id].positions == hash {
			samples[id] = (*earlier)[id]
		}
	}
}

// sampleProgress looks at all groups, because any broker may be asked about one.
func (s *Service) sampleProgress() {
	now, samples, active := s.deps.Now(), map[group.MemberID]sample{}, s.listUncommitted()
	for _, v := range s.deps.Records.Vnodes() {
		s.deps.Records.CachedGroups(v, func(g controlplane.NamedGroup) bool {
			if len(g.Members) > 0 || g.IsKafka() && len(s.deps.Records.CachedKafkaGroup(g.Name).Members) > 0 {
				active = append(active, g)
			}
			return true
		})
	}
	for _, g := range s.present(active) {
		s.progress.sampleGroup(g, now, samples)
	}
	s.progress.members.Store(&samples)
}

// measureStalls returns how long each member has committed nothing while
// records were waiting for it.
func (s *Service) measureStalls(g *group.Group, lag *lagReport) map[group.MemberID]time.Duration {
	samples := map[group.MemberID]sample{}
	s.progress.sampleGroup(g, s.deps.Now(), samples)
	stalls := map[group.MemberID]time.Duration{}
	for _, p := range g.Positions {
		stall := min(s.computeAge(samples[p.Owner].since), s.computeAge(lag.next[p.Position]))
		stalls[p.Owner] = max(stalls[p.Owner], stall)
	}
	return stalls
}
