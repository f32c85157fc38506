package groups

import (
	"context"
	"hash/maphash"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/storage"
)

// sampleEvery is how often a broker looks at the progress of members.
const sampleEvery = 2 * time.Second

// progress remembers when this broker first saw each member's current positions.
// The replicated state has no commit time per member. It is only for display.
type progress struct {
	seed    maphash.Seed
	byTopic sync.Map // storage.TopicUID -> samples, which are replaced and never modified
}

type samples map[group.MemberID]sample

type sample struct {
	positions uint64 // a hash
	since     time.Time
}

// sampleGroup adds the members of g to out.
func (p *progress) sampleGroup(topic storage.TopicUID, g *group.Group, now time.Time, out samples) {
	hashes := map[group.MemberID]uint64{}
	for _, at := range g.Positions {
		hashes[at.Owner] += maphash.Comparable(p.seed, at.Position)
	}
	stored, _ := p.byTopic.Load(topic)
	earlier, _ := stored.(samples)
	for id, hash := range hashes {
		out[id] = sample{hash, now}
		if old, found := earlier[id]; found && old.positions == hash {
			out[id] = old
		}
	}
}

// sampler finds the topics in which a member's positions may have changed. Those of a Kafka group
// also depend on its membership, and on the start and the ranges of the topic. A sampler belongs to
// one goroutine.
type sampler struct {
	records     Records
	groups      *workqueue.Queue
	kafkaGroups *workqueue.Queue
	topics      *watch.Watcher
	memberships map[string]*assignment     // of the Kafka groups with members
	assigned    map[string]map[string]bool // their names, by topic name
}

type assignment struct {
	stamp  uint64
	topics []string
}

// newSampler returns a sampler that the caller must close.
func newSampler(records Records) *sampler {
	return &sampler{
		records: records, groups: workqueue.NewQueue(records.WatchGroupsByTopic(), 0), topics: records.Watch(),
		kafkaGroups: workqueue.NewQueue(records.WatchKafkaGroups(), 0), assigned: map[string]map[string]bool{},
	}
}

func (c *sampler) close() {
	c.groups.Close()
	c.kafkaGroups.Close()
	c.topics.Close()
}

// takeDue returns the topics to sample.
func (c *sampler) takeDue() watch.Changes {
	if c.kafkaGroups.Take(nil).All {
		c.scanMemberships()
	}
	return workqueue.Join(c.groups.Take(nil), c.topics.Take())
}

// scanMemberships updates memberships, and makes the topics of those that have changed due.
func (c *sampler) scanMemberships() {
	left := c.memberships
	c.memberships = make(map[string]*assignment, len(left))
	for name, record := range c.records.CachedKafkaGroups {
		if record.CountMembers() == 0 || c.memberships[name] != nil { // a split can repeat one
			continue
		}
		m := left[name]
		delete(left, name)
		if m == nil || m.stamp != record.Stamp {
			c.indexMembership(name, m, false)
			m = &assignment{record.Stamp, record.ListAssigned()}
			c.indexMembership(name, m, true)
		}
		c.memberships[name] = m
	}
	for name, m := range left {
		c.indexMembership(name, m, false)
	}
}

// indexMembership adds m to assigned or removes it, and makes its topics due. m may be nil.
func (c *sampler) indexMembership(name string, m *assignment, add bool) {
	if m == nil {
		return
	}
	for _, topic := range m.topics {
		if add {
			if c.assigned[topic] == nil {
				c.assigned[topic] = map[string]bool{}
			}
			c.assigned[topic][name] = true
		} else {
			delete(c.assigned[topic], name)
			if len(c.assigned[topic]) == 0 {
				delete(c.assigned, topic)
			}
		}
		if t, ok := c.records.CachedTopic(topic); ok {
			c.groups.Schedule(t.UID, workqueue.Again)
		}
	}
}

// sampleProgress samples the topics that are due, also those of other coordinators, because any
// broker may be asked about a group.
func (s *Service) sampleProgress(ctx context.Context, c *sampler) {
	changes := c.takeDue()
	now, next, active := s.deps.Now(), map[storage.TopicUID]samples{}, s.listActive(c, changes)
	for i, g := range s.present(active) {
		uid := active[i].Topic.UID
		if next[uid] == nil {
			next[uid] = samples{}
		}
		jobs.Try(ctx, jobs.Topic(uid), func() { s.progress.sampleGroup(uid, g, now, next[uid]) })
	}
	for uid, members := range next {
		s.progress.byTopic.Store(uid, members)
	}
	if changes.All {
		for uid := range s.progress.byTopic.Range {
			changes.Topics = append(changes.Topics, uid.(storage.TopicUID))
		}
	}
	for _, uid := range changes.Topics {
		if next[uid] == nil {
			s.progress.byTopic.Delete(uid)
		}
	}
}

// listActive returns the groups with members, in the topics that are due.
func (s *Service) listActive(c *sampler, changes watch.Changes) (active []controlplane.NamedGroup) {
	add := func(g controlplane.NamedGroup) bool {
		if len(g.Members) > 0 || (g.IsKafka() && c.memberships[g.Name] != nil) {
			active = append(active, g)
		}
		return true
	}
	if changes.All {
		for _, v := range s.deps.Records.Vnodes() {
			s.deps.Records.CachedGroups(v, add)
		}
		return append(active, s.listUncommitted()...)
	}
	for t := range workqueue.Topics(changes, s.deps.Records, nil) {
		for _, g := range s.deps.Records.CachedGroupsOf(t.UID) {
			add(g)
		}
		for name := range c.assigned[t.Name] {
			if s.isUncommitted(t, name) {
				add(controlplane.NamedGroup{Name: name, Topic: t, Group: newUncommitted()})
			}
		}
	}
	return active
}

// measureStalls returns how long each member has committed nothing while
// records were waiting for it.
func (s *Service) measureStalls(
	topic storage.TopicUID, g *group.Group, lag *lagReport,
) map[group.MemberID]time.Duration {
	members := samples{}
	s.progress.sampleGroup(topic, g, s.deps.Now(), members)
	stalls := map[group.MemberID]time.Duration{}
	for _, p := range g.Positions {
		stall := min(s.computeAge(members[p.Owner].since), s.computeAge(lag.next[p.Position]))
		stalls[p.Owner] = max(stalls[p.Owner], stall)
	}
	return stalls
}
