package root

import (
	"iter"
	"slices"
	"strings"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

// Reduction describes a topic that keeps less after a change.
type Reduction struct {
	Topic *metadata.Topic // after the change
	// Before is what was enforced, which includes a hold. After is what the settings say.
	Before, After retainrules.Rules
	// HoldEnd is when the hold that lasts a day ends, or 0 if there is none.
	HoldEnd storage.Time
	// AwaitsConfirmation means that the topic keeps its former retention without an end.
	AwaitsConfirmation bool
}

// IsHeld reports whether After does not take full effect immediately.
func (r Reduction) IsHeld() bool { return r.HoldEnd != 0 || r.AwaitsConfirmation }

// CompareNames orders reductions by the names of their topics.
func (r Reduction) CompareNames(other Reduction) int {
	return strings.Compare(r.Topic.Name, other.Topic.Name)
}

// Change is a change of the policies, of topics, or of both. Every write of a policy, a binding or
// an override is judged by it (INV-F1).
type Change struct {
	Before, After *State
	Time          storage.Time
	// HoldsAll means that the change of a topic's own settings is held even without protection.
	HoldsAll bool
}

// Compare reports whether a topic keeps less if it changes from before to after, which may be the
// same. It compares effective settings, because any field can activate or inherit another one.
func (c Change) Compare(before, after *metadata.Topic) (Reduction, bool) {
	was, will := c.Before.KeepingOf(before, c.Time), c.After.KeepingOf(after, c.Time)
	// A reduction that is already held is not reported again, unless the change alters it.
	changed := will.Configured != was.Configured || will.Enforced.KeepsLessThan(was.Enforced) ||
		will.HoldEnd < was.HoldEnd || c.keepsLessLater(before, after, will)
	return Reduction{after, was.Enforced, will.Configured, will.HoldEnd, will.AwaitsConfirmation()},
		changed && will.Configured.KeepsLessThan(was.Enforced)
}

// keepsLessLater reports whether the change makes a topic keep less once some of its holds have
// ended. Until then, those can hide that the change has ended another.
func (c Change) keepsLessLater(before, after *metadata.Topic, will Keeping) bool {
	for will.firstEnd != 0 {
		was := c.Before.KeepingOf(before, will.firstEnd)
		will = c.After.KeepingOf(after, will.firstEnd)
		if will.Enforced.KeepsLessThan(was.Enforced) {
			return true
		}
	}
	return false
}

// Reductions returns the topics that keep less under the changed policies, by name.
func (c Change) Reductions(topics iter.Seq[*metadata.Topic]) (out []Reduction) {
	for t := range topics {
		if r, less := c.Compare(t, t); less {
			out = append(out, r)
		}
	}
	slices.SortFunc(out, Reduction.CompareNames)
	return out
}
