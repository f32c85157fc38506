package model

import (
	"cmp"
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
	// recordOverhead bounds what a size limit counts for a record besides its value.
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
	Cleanup string
	Age     time.Duration
	Bytes   int64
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

type hold struct {
	keeps Keeps
	until time.Time
}

// Effective returns what the topic keeps once its holds have ended.
func (t *Topic) Effective() Keeps {
	own, base, o := t.cluster.Policies[t.Policy], t.cluster.Policies["default"], t.Overrides
	k := Keeps{
		Age: cmp.Or(own.Age, base.Age, Unlimited), Bytes: cmp.Or(own.Bytes, base.Bytes, Unlimited),
		TombstoneAge: cmp.Or(own.TombstoneAge, base.TombstoneAge, Unlimited),
		Compacts:     *cmp.Or(own.Compaction, base.Compaction, new(false)),
	}
	deletes := !k.Compacts || k.Age != Unlimited || k.Bytes != Unlimited
	if o.Cleanup != "" {
		k.Compacts, deletes = strings.Contains(o.Cleanup, "compact"), strings.Contains(o.Cleanup, "delete")
	}
	if k.Age, k.Bytes = cmp.Or(o.Age, k.Age), cmp.Or(o.Bytes, k.Bytes); !deletes {
		k.Age, k.Bytes = Unlimited, Unlimited
	}
	if !k.Compacts {
		k.TombstoneAge = Unlimited
	}
	return k
}

// Keeps returns what the topic keeps now.
func (t *Topic) Keeps() Keeps {
	k := t.Effective()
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
	// Confirms, if not nil, says whose holds the request can end.
	Confirms func(*Topic) bool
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
		less := t.Effective().IsLess(before[t])
		switch {
		case less && !slices.Contains(change.Shown, t.Name):
			return Violate("surprise", "%s kept %+v, and now keeps %+v, but only %q were shown",
				t.Name, before[t], t.Effective(), change.Shown)
		case !t.Protected || change.Confirms != nil && change.Confirms(t):
			t.holds = nil
		case less:
			t.holds = append(t.holds, hold{before[t], change.Sent.Add(HoldTime)})
		}
	}
	return nil
}

// permitRemovals applies the settings to the records, as of now.
func (t *Topic) permitRemovals() {
	keeps, size, superseded := t.Keeps(), int64(0), map[string]bool{}
	for _, r := range t.records {
		size += int64(len(r.Value)) + recordOverhead
	}
	for _, r := range slices.Backward(t.records) {
		switch age := t.cluster.now().Sub(r.written); {
		case age >= keeps.Age || size > keeps.Bytes:
			r.expire()
		case keeps.Compacts && (superseded[r.Key] || r.Value == "" && age >= keeps.TombstoneAge):
			r.fate = max(r.fate, may)
		}
		superseded[r.Key] = true
	}
}
