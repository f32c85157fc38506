package restore

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/tiering/manifest"
)

// versionLeap lifts recovered versions above those that the lost brokers may
// have given to clients or to a manifest that was still in flight.
const versionLeap = 1 << 24

// passLeap does the same for the numbers of compaction passes, which are in cursors and object
// keys.
const passLeap = 1 << 18

// Disk reads the surviving broker's replicas, as *rangelog.Store does.
type Disk interface {
	Info(storage.SegmentID) (rangelog.Info, error)
	ValidPrefix(id storage.SegmentID, limit storage.End) (have rangelog.Recorded, fault, err error)
}

// Survivor describes the broker on which a cluster is recovered.
type Survivor struct {
	Self storage.BrokerID
	// Others are the remaining brokers beside Self.
	Others []storage.BrokerID
	// Disk is nil for a preview, which lacks the records of open segments.
	Disk Disk
	Now  storage.Time
	// Timeline and Nonce are random and not zero.
	Timeline storage.Timeline
	Nonce    metadata.Nonce
}

// Addition is what the buckets add to the survivor's state of one topic.
type Addition struct {
	Topic string
	// New: the survivor did not know the topic. Deleted: it missed its deletion.
	New, Deleted             bool
	Segments, Ranges, Groups int
}

// Merged is recovered metadata, with a report for the operator.
type Merged struct {
	Metadata recovery.Metadata
	// Buckets are the URLs of the buckets that were read.
	Buckets []string
	Added   []Addition // by topic name
	// Policies are the names of policies that the buckets add or change.
	Policies []string
	Notes    []string
	// Transactions says which transactions end or resume, and where they can be torn.
	Transactions RecoveredTransactions
	// Skipped explains each bucket or topic that could not be merged. A restore
	// might bring back more, so the operator must accept them.
	Skipped []error
}

type merger struct {
	*Survey
	Survivor
	out      Merged
	level    storage.Level
	partial  bool // a bucket was not read
	diverged bool // a topic's backup was skipped
}

// Merge combines the survivor's metadata with what a restore from the buckets
// would bring back, and moves every topic to a new timeline. It is deterministic
// and changes nothing. Errors: those of the disk, and storage.ErrCorrupt if a
// broker could not load the result.
func (s *Survey) Merge(on Survivor) (*Merged, error) {
	// The buckets can be newer than the survivor, and hold anything that the floor allows.
	m := &merger{Survey: s, Survivor: on, level: max(s.survivor.Root.Level, storage.FloorLevel)}
	m.out.Notes = slices.Clone(s.notes)
	if s.cluster != nil {
		m.level = max(m.level, s.cluster.Level)
	}
	for _, b := range s.buckets {
		if b.err == nil {
			m.out.Buckets = append(m.out.Buckets, b.url)
			continue
		}
		m.partial = true
		m.out.Skipped = append(m.out.Skipped, fmt.Errorf("bucket %s: %w", b.url, b.err))
	}
	m.out.Metadata.Vnodes = map[uint32]*metadata.View{}
	for _, id := range slices.Sorted(maps.Keys(s.survivor.Vnodes)) {
		v, err := m.mergeVnode(s.survivor.Vnodes[id])
		if err != nil {
			return nil, err
		}
		m.out.Metadata.Vnodes[id] = v
		m.level = max(m.level, v.Level())
	}
	slices.SortStableFunc(m.out.Added, func(a, b Addition) int { return cmp.Compare(a.Topic, b.Topic) })
	if m.level > s.survivor.Root.Level {
		m.notef("the recovered metadata needs feature level %d: run this version on every broker", m.level)
	}
	var err error
	m.out.Metadata.Root, err = m.mergeRoot()
	return &m.out, err
}

func (m *merger) notef(format string, args ...any) {
	m.out.Notes = append(m.out.Notes, fmt.Sprintf(format, args...))
}

// nextVersion does not leap over manifests that were not merged: their higher
// versions make `tiering reclaim` refuse the bucket.
func (m *merger) nextVersion(v uint64) uint64 {
	if m.partial || m.diverged {
		return v + 1
	}
	return v + versionLeap
}

// policyVersion returns the version of the newest policies that survive.
func (m *merger) policyVersion() uint64 {
	if m.newerPolicies() != nil {
		return m.cluster.Version
	}
	return m.survivor.Root.PolicyVersion
}

func (m *merger) mergeRoot() (*root.State, error) {
	old := m.survivor.Root
	st := *old
	st.Level = m.level
	if newer := m.newerPolicies(); newer != nil {
		st.RaiseBuiltInFactor(m.cluster.BuiltInFactor) // the policies may be valid only with it
		st.SetRawBytesTime(m.cluster.RawBytesTime)
		st.Policies = nil
		for _, p := range newer {
			settings, err := parseSettings(p, nil)
			if err != nil {
				return nil, fmt.Errorf("policy %s in the bucket: %w", p.Name, err)
			}
			named := root.NamedPolicy{Name: p.Name, Settings: settings, Policy: root.Policy{Version: p.Version}}
			named.SetHeld(p.Held)
			st.Policies = append(st.Policies, named)
			if was, _ := old.NamedPolicy(p.Name); was.Version != p.Version {
				m.out.Policies = append(m.out.Policies, p.Name)
			}
		}
	}
	st.PolicyVersion = m.nextVersion(m.policyVersion())
	st.Buckets = slices.Clone(old.Buckets)
	for i, b := range m.buckets {
		c := b.claim.Confirmed()
		if b.err != nil || m.diverged {
			// The bucket may hold what this metadata lacks. A token that it does
			// not have stops brokers from writing or deleting there.
			c = old.Claim(b.url)
			c.Token = m.Nonce
		} else if slices.ContainsFunc(m.buckets[:i], func(o surveyedBucket) bool { return o.claim == b.claim }) {
			continue // another URL of the same bucket
		}
		if c.Epoch > 0 {
			st.SetClaim(b.url, c)
		}
	}
	if err := m.repeatRevocations(&st); err != nil {
		return nil, err
	}
	return st.Reload()
}

func (m *merger) mergeVnode(v *metadata.View) (*metadata.View, error) {
	b := v.Rebuild(m.level)
	if err := m.mergeSchemas(v, b); err != nil {
		return nil, err
	}
	for own := range v.Topics {
		if err := m.putTopic(v, b, own, cmp.Or(m.topics[own.UID], &backup{})); err != nil {
			return nil, err
		}
	}
	for _, found := range m.listMissedTopics(v) {
		if err := m.putTopic(v, b, nil, found); err != nil {
			return nil, err
		}
	}
	for own := range v.Deleting {
		t := *b.TopicByUID(own.UID) // its last manifest must not reuse a version of the lost brokers
		t.MetaVersion = m.nextVersion(t.MetaVersion)
		b.Put(&t)
	}
	recovered, err := b.Finish()
	if err == nil {
		m.out.Transactions.add(v, recovered)
	}
	return recovered, err
}

// listMissedTopics returns the vnode's live topics that only the buckets know,
// oldest first.
func (m *merger) listMissedTopics(v *metadata.View) (out []*backup) {
	for uid, found := range m.topics {
		whole := metadata.Name{Segment: storage.SegmentID{Range: storage.RangeID{Topic: uid}}, OfTopic: true}
		deleted, _ := v.ObsoleteReason(whole)
		own, t := v.TopicByUID(uid), found.manifest
		missed := deleted == "" && (own == nil || own.State == metadata.TopicImporting)
		if missed && t != nil && t.State == manifest.TopicActive && v.Owns(t.Name) {
			out = append(out, found)
		}
	}
	slices.SortFunc(out, func(x, y *backup) int {
		a, b := x.manifest, y.manifest
		return cmp.Or(cmp.Compare(a.CreateTime, b.CreateTime), bytes.Compare(a.UID[:], b.UID[:]))
	})
	return out
}

// putTopic recovers one topic. own is nil if only the buckets know it.
func (m *merger) putTopic(v *metadata.View, b *metadata.Rebuild, own *metadata.Topic, found *backup) error {
	t, added, err := m.mergeTopic(own, found)
	if errors.Is(err, storage.ErrInvalid) {
		m.diverged = true
		m.out.Skipped = append(m.out.Skipped, err)
		if own == nil || found.manifest == nil {
			return nil
		}
		return m.putTopic(v, b, own, &backup{})
	}
	if err != nil {
		return err
	}
	if older := b.Topic(t.Name); older != nil && older.UID != t.UID {
		m.renameTopic(v, b, *older)
	}
	b.Put(t)
	if !added.Deleted {
		added.Groups = m.mergeGroups(v, b, t, found.groups)
	}
	if added != (Addition{}) {
		added.Topic = t.Name
		m.out.Added = append(m.out.Added, added)
	}
	return nil
}

// renameTopic frees a name for a newer topic. The older one was probably deleted,
// but no manifest says so, and absence is no reason to delete.
func (m *merger) renameTopic(v *metadata.View, b *metadata.Rebuild, t metadata.Topic) {
	name := t.Name
	for n := 1; !v.Owns(t.Name) || b.Topic(t.Name) != nil; n++ {
		t.Name = fmt.Sprintf("%.200s-replaced-%d", name, n)
	}
	t.MetaVersion++
	b.Put(&t)
	m.notef("topic %s was created again; the older topic is kept as %s", name, t.Name)
}

// mergeGroups gives each group its latest commit, and counts those that come from
// a bucket. Members are removed: their assignments may be lost.
func (m *merger) mergeGroups(
	v *metadata.View, b *metadata.Rebuild, t *metadata.Topic, saved []manifest.GroupPosition,
) int {
	latest, added := map[string]manifest.GroupPosition{}, map[string]bool{}
	put := func(g manifest.GroupPosition) bool {
		change := restoreGroup(g)
		change.Generation = max(g.Generation, latest[g.Name].Generation)
		if err := b.PutGroup(metadata.GroupID{Topic: t.UID, Name: g.Name}, &change); err != nil {
			m.notef("topic %s: a position of consumer group %s is unusable: %v", t.Name, g.Name, err)
			return false
		}
		latest[g.Name] = g
		return true
	}
	v.GroupsOf(t.UID, "", "", func(name string, g *group.Group) bool {
		put(manifests.PositionOf(t.UID, name, g))
		return true
	})
	for _, g := range saved {
		if was, known := latest[g.Name]; (!known || g.Committed > was.Committed) && put(g) {
			added[g.Name] = true
		}
	}
	return len(added)
}
