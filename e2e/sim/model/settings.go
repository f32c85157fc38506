package model

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strings"
	"time"
)

const (
	// Unlimited is a limit that is off. A limit of 0 is inherited.
	Unlimited = math.MaxInt64
	// HoldTime is how long a protected topic outlasts an unconfirmed change.
	HoldTime = 24 * time.Hour
	// recordOverhead bounds what a size limit counts for a record besides its fields.
	recordOverhead = 1 << 10
)

// Policy has the settings that can delete records. Zero values are inherited.
type Policy struct {
	Age, TombstoneAge time.Duration
	Bytes             int64
	Compaction        *bool
}

// Overrides are a topic's own settings. Zero values are inherited.
type Overrides struct {
	Cleanup      string
	Age          time.Duration
	Bytes        int64
	TombstoneAge time.Duration // delete.retention.ms
}

// Keeps is what a topic keeps.
type Keeps struct {
	Age, TombstoneAge time.Duration
	Bytes             int64
	Compacts          bool
}

// union keeps what either keeps.
func (k Keeps) union(o Keeps) Keeps {
	return Keeps{
		max(k.Age, o.Age),
		max(k.TombstoneAge, o.TombstoneAge),
		max(k.Bytes, o.Bytes),
		k.Compacts && o.Compacts,
	}
}

// IsLess reports whether k can remove a record that before keeps.
func (k Keeps) IsLess(before Keeps) bool { return k.union(before) != k }

// HasNoLimit reports whether no record expires.
func (k Keeps) HasNoLimit() bool { return k.Age == Unlimited && k.Bytes == Unlimited }

type hold struct {
	keeps Keeps
	until time.Time
}

// HasPolicy reports whether the topic's policy exists.
func (t *Topic) HasPolicy() bool {
	_, exists := t.cluster.Policies[t.Policy]
	return exists
}

// IsHeld reports whether the topic keeps more than its settings say.
func (t *Topic) IsHeld() bool { return t.Effective().IsLess(t.Keeps()) }

// CompactsWithInheritedAge reports whether only the default policy lets the rows of a table expire.
func (t *Topic) CompactsWithInheritedAge() bool {
	k := t.Effective()
	return k.Compacts && k.Age != Unlimited && t.cluster.Policies[t.Policy].Age == 0 && t.Overrides == Overrides{}
}

// Effective returns what the topic keeps once its holds have ended.
func (t *Topic) Effective() Keeps {
	if !t.HasPolicy() {
		return Keeps{Age: Unlimited, TombstoneAge: Unlimited, Bytes: Unlimited}
	}
	own, base, o := t.cluster.Policies[t.Policy], t.cluster.Policies["default"], t.Overrides
	k := Keeps{
		Age: cmp.Or(own.Age, base.Age, Unlimited), Bytes: cmp.Or(own.Bytes, base.Bytes, Unlimited),
		TombstoneAge: cmp.Or(o.TombstoneAge, own.TombstoneAge, base.TombstoneAge, Unlimited),
		Compacts:     *cmp.Or(own.Compaction, base.Compaction, new(false)),
	}
	deletes := !k.Compacts || !k.HasNoLimit()
	if o.Cleanup != "" {
		k.Compacts, deletes = strings.Contains(o.Cleanup, "compact"), strings.Contains(o.Cleanup, "delete")
	}
	k.Age, k.Bytes = cmp.Or(o.Age, k.Age), cmp.Or(o.Bytes, k.Bytes)
	if !deletes {
		k.Age, k.Bytes = Unlimited, Unlimited
	}
	if !k.Compacts {
		k.TombstoneAge = Unlimited
	}
	return k
}

// leavesMarkersOpen reports whether no setting says how long the topic keeps tombstones.
func (t *Topic) leavesMarkersOpen() bool {
	own, base := t.cluster.Policies[t.Policy], t.cluster.Policies["default"]
	hasOverride := t.Overrides.TombstoneAge != 0 && t.Effective().Compacts
	return own.TombstoneAge == 0 && base.TombstoneAge == 0 && !hasOverride
}

// markerAge returns the age from which an erase marker can expire.
func (t *Topic) markerAge() time.Duration {
	if t.leavesMarkersOpen() {
		return t.cluster.MarkerAge
	}
	if !t.HasPolicy() {
		return Unlimited
	}
	if k := t.Effective(); k.Compacts {
		return max(t.cluster.MarkerAge, k.TombstoneAge)
	}
	own, base := t.cluster.Policies[t.Policy], t.cluster.Policies["default"]
	return max(t.cluster.MarkerAge, cmp.Or(own.TombstoneAge, base.TombstoneAge, Unlimited))
}

// Keeps returns what the topic keeps now.
func (t *Topic) Keeps() Keeps {
	k := t.Effective()
	k.Age, k.Bytes = max(k.Age, t.former.Age), max(k.Bytes, t.former.Bytes)
	for _, h := range t.holds {
		if t.cluster.now().Before(h.until) {
			k = k.union(h.keeps)
		}
	}
	return k
}

// Change describes a request that has changed settings.
type Change struct {
	// Sent is the time of its first attempt.
	Sent time.Time
	// Shown lists the topics of which its author was told that they would keep less.
	Shown []string
	// Confirmed means that it can end the holds of those topics.
	Confirmed bool
	// HoldsAll means that it is also held in topics without deletion protection.
	HoldsAll bool
	// OnlyLimits means that it names only a retention, so that it does not confirm compaction.
	OnlyLimits bool
}

// Apply calls edit, which changes settings, and checks that no topic keeps less by surprise.
func (c *Cluster) Apply(change Change, edit func()) error {
	before := map[*Topic]Keeps{}
	for _, t := range c.Topics {
		t.permitRemovals()
		before[t] = t.Effective()
	}
	edit()
	for _, t := range c.Topics {
		less, shown := t.Effective().IsLess(before[t]), slices.Contains(change.Shown, t.Name)
		confirmed := change.Confirmed && shown
		t.holdInherited(before[t], !confirmed)
		switch {
		case less && !shown:
			return Violate("surprise", "%s kept %+v, and now keeps %+v, but only %q were shown",
				t.Name, before[t], t.Effective(), change.Shown)
		case confirmed && !change.OnlyLimits:
			t.holds = nil
		case confirmed:
			for i, h := range t.holds {
				t.holds[i].keeps = Keeps{Compacts: h.keeps.Compacts}
			}
		case less && (t.Protected || change.HoldsAll):
			t.holds = append(t.holds, hold{before[t], change.Sent.Add(HoldTime)})
		case !t.Protected: // a hold outlasts the protection, but only until the change is reverted
			t.holds = slices.DeleteFunc(t.holds, func(h hold) bool { return !t.Effective().IsLess(h.keeps) })
		}
	}
	return nil
}

// holdInherited lets a compacted topic keep each limit that only the default policy has shortened.
// The cluster also holds some limits beside overrides, which the model does not require.
func (t *Topic) holdInherited(before Keeps, holds bool) {
	was, now, own := before.union(t.former), t.Effective(), t.cluster.Policies[t.Policy]
	t.former = Keeps{}
	if !holds || !now.Compacts || t.Overrides != (Overrides{}) {
		return
	}
	if own.Age == 0 && now.Age < was.Age {
		t.former.Age = was.Age
	}
	if own.Bytes == 0 && now.Bytes < was.Bytes {
		t.former.Bytes = was.Bytes
	}
}

// permitRemovals applies the settings to the records, as of now.
func (t *Topic) permitRemovals() {
	keeps, size, later := t.Keeps(), int64(0), map[string][]*Record{}
	for _, r := range t.records {
		if r.fate != gone || r.cleaned { // a rewritten segment can count with its former size
			size += int64(r.Size()) + recordOverhead
		}
	}
	for _, r := range slices.Backward(t.records) {
		supersedes := func(next *Record) bool {
			return !areApart(r, next) && t.cluster.now().Sub(next.written) >= t.CompactionLag
		}
		age := t.cluster.now().Sub(r.written)
		if age >= keeps.Age || size > keeps.Bytes {
			r.expire()
		}
		isOldMarker := r.marker && age >= t.markerAge()
		if isOldMarker || (keeps.Compacts && age >= keeps.TombstoneAge && t.mayPurge(r)) {
			r.clean()
		} else if keeps.Compacts && slices.ContainsFunc(later[r.Key], supersedes) {
			r.supersede()
		}
		later[r.Key] = append(later[r.Key], r)
	}
}

// mayPurge reports whether a record is a tombstone that only its age keeps.
func (t *Topic) mayPurge(r *Record) bool {
	holdsBack := func(group Reader) bool {
		_, received := t.positions[group][r.ID]
		received = received || r.marker // positions cannot tell
		return !received && slices.Contains(slices.Collect(maps.Values(t.positions[group])), true)
	}
	if r.lasting && t.cluster.now().Sub(r.written) < 24*time.Hour { // CheckLookup can require more
		return false
	}
	return r.Value == "" && ToBytes(r.Key) != nil && !holdsBack(Group) && !holdsBack(KafkaGroup)
}

// AwaitsPurge reports whether a compacted topic has tombstones that must still disappear. A group
// or a moved key can keep them.
func (t *Topic) AwaitsPurge() bool {
	if t.Keeps().TombstoneAge == Unlimited || t.keysMoved || len(t.positions[Group])+len(t.positions[KafkaGroup]) > 0 {
		return false
	}
	return slices.ContainsFunc(t.records, func(r *Record) bool { return r.fate != gone && !r.marker && t.mayPurge(r) })
}
