package redundancy

import (
	"iter"
	"maps"
	"slices"

	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// votersWanted is the number of voters of a Raft group, in a cluster that has as many brokers.
const votersWanted = 3

// Cluster is the input of a survey.
type Cluster struct {
	Brokers []placement.Broker
	// SpreadBy is the attribute that defines zones: that of the policy "default".
	SpreadBy string
	// Voters holds the voters of each Raft group.
	Voters   [][]storage.BrokerID
	Topics   iter.Seq[*metadata.Topic]
	PolicyOf func(*metadata.Topic) (p root.Policy, resolved bool)
}

// Counts are numbers of Raft groups, of ranges or their open segments, and of sealed segments
// without an object. Uploaded segments are never counted, because the bucket protects them.
type Counts struct{ Groups, Open, Sealed int }

// Total returns the sum of the counts.
func (c Counts) Total() int { return c.Groups + c.Open + c.Sealed }

func (c *Counts) add(o Counts) {
	c.Groups += o.Groups
	c.Open += o.Open
	c.Sealed += o.Sealed
}

// Failure is the effect that the failure of a broker or a zone would have now.
type Failure struct {
	Name string // a broker ID or a zone
	// Stops counts the Raft groups that would lose their quorum, the ranges that would accept no
	// writes, and the sealed segments that would be unreadable.
	Stops Counts
}

// Survey is the placement of a cluster at one moment. It is immutable.
type Survey struct {
	cluster Cluster
	brokers map[storage.BrokerID]placement.Broker
	classes map[class]Counts
}

// class stands for all replica sets with the same members and requirements. There are far fewer
// classes than segments.
type class struct {
	members [metadata.MaxReplicas]storage.BrokerID // sorted, and padded with zeros
	goal    placement.Goal
	// needed is how many members must be available.
	needed int
	// The requirements of the next segment, for a range: see placement.Rules.
	minReplicas, minDomains int
}

func (c class) with(members []storage.BrokerID) class {
	slices.Sort(c.members[:copy(c.members[:], members)])
	return c
}

// NewSurvey reads the whole input once.
func NewSurvey(c Cluster) *Survey {
	s := &Survey{cluster: c, brokers: placement.ByID(c.Brokers), classes: map[class]Counts{}}
	// A degraded or full broker counts: it keeps its vote, and a group of two stays at risk.
	fit := len(slices.Collect(placement.Where(s.brokers, placement.Broker.Fit)))
	for _, voters := range c.Voters {
		group := class{needed: len(voters)/2 + 1}
		if fit >= votersWanted { // otherwise no vote can move, because two voters are no better than one
			group.goal = placement.Goal{Replicas: votersWanted, SpreadBy: c.SpreadBy}
		}
		s.count(group.with(voters), Counts{Groups: 1})
	}
	for t := range c.Topics {
		s.countTopic(t)
	}
	return s
}

// Without returns the survey as it will be once some brokers are known to be offline.
func (s *Survey) Without(offline func(storage.BrokerID) bool) *Survey {
	c := s.cluster
	c.Brokers = slices.Clone(c.Brokers)
	for i, b := range c.Brokers {
		c.Brokers[i].Absent = b.Absent || offline(b.ID)
	}
	return &Survey{cluster: c, brokers: placement.ByID(c.Brokers), classes: s.classes}
}

func (s *Survey) count(c class, n Counts) {
	n.add(s.classes[c])
	s.classes[c] = n
}

func (s *Survey) countTopic(t *metadata.Topic) {
	policy, resolved := s.cluster.PolicyOf(t)
	policyOf := func(seg *metadata.Segment) root.Policy {
		if resolved || seg == nil {
			return policy
		}
		return policy.WithReplication(int(seg.ReplicationFactor), int(seg.Quorum))
	}
	for _, r := range t.Owners() {
		// Few partitions of the staging topic are ever used, and a draining topic opens no segment.
		if r.Open == nil && (t.IsStaging() || t.IsDraining()) {
			continue
		}
		p := policyOf(r.Open)
		var next placement.Rules
		if !t.IsDraining() {
			next = p.PlacementRules()
		}
		c := class{goal: placement.Goal{SpreadBy: p.SpreadBy}, minReplicas: next.Min}
		if next.Hard {
			c.minDomains = next.MinDomains
		}
		if seg := r.Open; seg != nil {
			// A seal needs one member of every possible write quorum.
			c.goal, c.needed = p.Goal(), seg.N()-int(seg.Quorum)+1
			c = c.with(placement.OmitIncomplete(seg.ID, seg.Replicas, s.brokers))
		}
		s.count(c, Counts{Open: 1})
	}
	for _, r := range t.Ranges() {
		for _, seg := range r.Sealed {
			if t.NeedsReplicas(seg) && DependsOnReplicas(seg) {
				complete := placement.OmitIncomplete(seg.ID, seg.Replicas, s.brokers)
				s.count(class{goal: policyOf(seg).Goal(), needed: 1}.with(complete), Counts{Sealed: 1})
			}
		}
	}
}

// DependsOnReplicas reports whether a sealed segment has unexpired records that only brokers hold.
func DependsOnReplicas(seg *metadata.Segment) bool {
	return seg.HasData() && seg.DeleteTime() == 0 && (seg.Object == nil || seg.Outdated())
}

// Improvable counts what is less redundant than the policies and the live brokers allow. The
// planners correct all of it once the brokers have settled.
func (s *Survey) Improvable() (sum Counts) {
	for c, n := range s.classes {
		if s.canImprove(c) {
			sum.add(n)
		}
	}
	return sum
}

// Repairable is Improvable without the segments whose brokers are all removed or long offline. No
// repair can copy those, and the loss of another broker cannot harm them.
func (s *Survey) Repairable() (sum Counts) {
	mayServe := func(b placement.Broker) bool { return !b.Absent || !b.Overdue }
	for c, n := range s.classes {
		if s.canImprove(c) && len(placement.Select(c.members[:], s.brokers, mayServe)) > 0 {
			sum.add(n)
		}
	}
	return sum
}

func (s *Survey) canImprove(c class) bool {
	holders := placement.Select(c.members[:], s.brokers, placement.Broker.Available)
	_, ok := c.goal.Improve(0, holders, placement.Where(s.brokers, placement.Broker.Usable))
	return ok
}

// HeldBy counts what has a vote or a replica on a broker.
func (s *Survey) HeldBy(id storage.BrokerID) (sum Counts) {
	for c, n := range s.classes {
		if slices.Contains(c.members[:], id) {
			sum.add(n)
		}
	}
	return sum
}

// BrokerFailures returns the effect of each available broker's failure, in the order of the input.
func (s *Survey) BrokerFailures() (out []Failure) {
	for _, b := range s.cluster.Brokers {
		if b.Available() {
			stops := s.countStopped(func(o placement.Broker) bool { return o.ID == b.ID })
			out = append(out, Failure{b.ID.String(), stops})
		}
	}
	return out
}

// ZoneFailures returns the effect of the failure of each zone that has an available broker, sorted
// by name.
func (s *Survey) ZoneFailures() (out []Failure) {
	zones := map[string]bool{}
	for b := range placement.Where(s.brokers, placement.Broker.Available) {
		zones[b.Attributes[s.cluster.SpreadBy]] = true
	}
	delete(zones, "")
	for _, zone := range slices.Sorted(maps.Keys(zones)) {
		out = append(out, Failure{zone, s.countStopped(func(b placement.Broker) bool {
			return b.Attributes[s.cluster.SpreadBy] == zone
		})})
	}
	return out
}

// NeedsForNow reports whether the failure of a broker would stop something that will tolerate it
// once the other brokers are healthy. That excludes a topic with one replica, for example. It
// assumes at least three brokers.
func (s *Survey) NeedsForNow(id storage.BrokerID) bool {
	healed := &Survey{classes: s.classes}
	for _, b := range s.cluster.Brokers {
		b.Absent, b.Failed, b.Full, b.Degraded = false, false, false, false
		healed.cluster.Brokers = append(healed.cluster.Brokers, b)
	}
	healed.brokers = placement.ByID(healed.cluster.Brokers)
	fails := func(b placement.Broker) bool { return b.ID == id }
	stoppedAnyway := healed.findStopped(fails)
	for c, n := range s.findStopped(fails) {
		members := len(placement.Select(c.members[:], healed.brokers, placement.Broker.Available))
		willGrow := n.Groups > 0 || members < c.goal.Replicas
		if _, anyway := stoppedAnyway[c]; !anyway || willGrow {
			return true
		}
	}
	return false
}

// NeedsUntilRepaired reports whether the failure of a broker would stop something that the planners
// are about to make more redundant. Sealed segments count, because writes can depend on them too.
func (s *Survey) NeedsUntilRepaired(id storage.BrokerID) bool {
	for c := range s.findStopped(func(b placement.Broker) bool { return b.ID == id }) {
		if s.canImprove(c) {
			return true
		}
	}
	return false
}

func (s *Survey) countStopped(fails func(placement.Broker) bool) (sum Counts) {
	for _, n := range s.findStopped(fails) {
		sum.add(n)
	}
	return sum
}

// findStopped returns what would not work without the brokers that fail. Something that is
// already stopped counts only if they hold a part of it.
func (s *Survey) findStopped(fails func(placement.Broker) bool) map[class]Counts {
	stopped := map[class]Counts{}
	survivors := slices.DeleteFunc(slices.Clone(s.cluster.Brokers), func(b placement.Broker) bool {
		return fails(b) || !b.Writable()
	})
	canOpen := map[class]bool{} // by the requirements of the next segment
	for c, n := range s.classes {
		holders := placement.Select(c.members[:], s.brokers, placement.Broker.Available)
		before := len(holders)
		after := len(slices.DeleteFunc(holders, fails))
		stops := after < before && after < c.needed
		if !stops && c.minReplicas > 0 {
			next := class{goal: c.goal, minReplicas: c.minReplicas, minDomains: c.minDomains}
			if _, known := canOpen[next]; !known {
				_, err := placement.Choose(0, survivors, max(c.minReplicas, c.minDomains), placement.Rules{
					SpreadBy: c.goal.SpreadBy, Min: c.minReplicas, MinDomains: c.minDomains, Hard: true,
				})
				canOpen[next] = err == nil
			}
			stops = !canOpen[next]
		}
		if stops {
			stopped[c] = n
		}
	}
	return stopped
}
