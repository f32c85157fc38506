package root

import (
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/override"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

// Retention deletes even the last record of a key, and whoever shortens a shared retention may not
// know of the compacted topics that inherit it. Such a topic therefore continues to see its
// policy's former limit until the change is confirmed or reverted (INV-F1). The root group records
// the changes of policies, and a topic records its own changes in a retainrules.Inherited.

// maxLimitChanges bounds the unconfirmed changes of one limit that a policy records. It is frozen
// with storage.LevelInheritedHolds.
const maxLimitChanges = 4

// limitNames has the setting for each index of a retainrules.Retention.
var limitNames = [...]string{retainrules.ByAge: "retention_max_age", retainrules.BySize: "retention_max_bytes"}

// limitChange is a change of one of a policy's effective retention limits.
type limitChange struct {
	version uint64 // the PolicyVersion that the change produced
	// confirmed ends all earlier holds of the limit, including those that topics store. Only the
	// oldest recorded change can have it.
	confirmed bool
	former    uint64 // the longer limit before an unconfirmed change
	compacts  bool   // the policy had compaction after the change
}

// limitHistory has the changes of each limit, oldest first.
type limitHistory [len(limitNames)][]limitChange

// Keeps returns the settings of p that delete records.
func (p Policy) Keeps() retainrules.Rules { return retainrules.Of(p.Tiers()) }

// setsLimit is Sets without reflection.
func (s *Settings) setsLimit(limit int) bool {
	if limit == retainrules.ByAge {
		return s.RetentionMaxAge != nil
	}
	return s.RetentionMaxBytes != nil
}

// choosesLimit reports whether a policy with compaction sets a limit itself. Its author then means
// last records to expire, so the limit is never held.
func (p *NamedPolicy) choosesLimit(limit int) bool {
	return p.Compaction && p.Settings.setsLimit(limit)
}

// recordLimitChanges completes next, which is the unpublished state after an update of one policy.
func (s *State) recordLimitChanges(next *State, updated string, c *UpdatePolicy) {
	if s.Level < storage.LevelInheritedHolds {
		return
	}
	for i := range next.Policies {
		p := &next.Policies[i]
		if p.Name != updated && updated != DefaultPolicy {
			continue
		}
		was, _ := s.NamedPolicy(p.Name) // a policy that did not exist had no limits
		before, after := was.Keeps().Retention(), p.Keeps().Retention()
		for limit, name := range limitNames {
			isNamed := c.Create || c.Change.setsLimit(limit) || slices.Contains(c.Unset, name)
			isReached := p.Name == updated || !p.Settings.setsLimit(limit)
			if !isNamed || !isReached {
				continue
			}
			if c.Confirmed {
				p.limits[limit] = []limitChange{{version: next.PolicyVersion, confirmed: true}}
			} else if after[limit] < before[limit] && !p.choosesLimit(limit) {
				change := limitChange{version: next.PolicyVersion, former: before[limit], compacts: p.Compaction}
				p.limits[limit] = appendLimitChange(p.limits[limit], change)
			}
		}
	}
}

// appendLimitChange adds an unconfirmed change. A reverted change stays: it holds nothing while the
// limit is as long as it was, and KeepingOf needs it to undo later changes for a protected topic.
func appendLimitChange(earlier []limitChange, change limitChange) []limitChange {
	var confirmed []limitChange
	held := append(slices.Clone(earlier), change)
	if held[0].confirmed {
		confirmed, held = held[:1], held[1:]
	}
	if len(held) > maxLimitChanges {
		// The merged change holds every topic that either did, with the longer limit.
		held[1].former = max(held[0].former, held[1].former)
		held[1].compacts = held[0].compacts || held[1].compacts
		held = held[1:]
	}
	return slices.Concat(confirmed, held)
}

// formerLimits returns the limits that are held for a topic, and 0 for the others.
func (h *limitHistory) formerLimits(t *metadata.Topic) retainrules.Retention {
	former := t.Hold.Inherited.Former
	for limit, changes := range h {
		for _, c := range changes {
			switch {
			case c.version <= t.Hold.Inherited.PolicyVersion: // the topic's own hold accounts for it
			case c.confirmed:
				former[limit] = 0
			case c.compacts || t.Overrides.Cleanup&override.Compact != 0:
				former[limit] = max(former[limit], c.former)
			}
		}
	}
	return former
}

// lastingRules returns what a topic keeps under p until its holds are confirmed.
func (p *NamedPolicy) lastingRules(t *metadata.Topic) retainrules.Rules {
	configured := p.withOverrides(t)
	if !configured.Compaction {
		return configured.Keeps()
	}
	limits := p.Keeps().Retention()
	for limit, former := range p.limits.formerLimits(t) {
		if !p.choosesLimit(limit) {
			limits[limit] = max(limits[limit], former)
		}
	}
	// The overrides are applied last, because a policy's limit can also activate them.
	seen := p.Policy
	seen.RetentionMaxAge, seen.RetentionMaxBytes = limits.Limits()
	return seen.withOverrides(t).Keeps()
}

// InheritedHold returns the hold with which a topic keeps the former limits, and is exempt from all
// earlier changes of its policy. It is zero if the topic needs none, or the level has none.
func (s *State) InheritedHold(t *metadata.Topic, former retainrules.Retention) retainrules.Inherited {
	if s.Level < storage.LevelInheritedHolds {
		return retainrules.Inherited{}
	}
	p, _ := s.NamedPolicy(t.Policy)
	held := *t
	held.Hold.Inherited = retainrules.Inherited{Former: former, PolicyVersion: s.PolicyVersion}
	if p.lastingRules(&held) != p.withOverrides(t).Keeps() {
		return held.Hold.Inherited
	}
	if t.Hold.Inherited == (retainrules.Inherited{}) && p.limits.formerLimits(t) == (retainrules.Retention{}) {
		return retainrules.Inherited{}
	}
	return retainrules.Inherited{PolicyVersion: s.PolicyVersion}
}

// inheritedHoldAfter is the part of HoldAfter for compacted topics.
func (c Change) inheritedHoldAfter(before, after *metadata.Topic, confirmed bool) retainrules.Inherited {
	if confirmed {
		return c.After.InheritedHold(after, retainrules.Retention{})
	}
	if before.Policy == after.Policy && before.Overrides.KeepsLike(after.Overrides) {
		return before.Hold.Inherited
	}
	was, will := c.Before.KeepingOf(before, c.Time), c.After.KeepingOf(after, c.Time)
	former := was.Lasting.Retention().Above(will.Configured.Retention())
	// Overrides with "delete" ask for the policy's retention, as they do in Kafka, whose clients
	// cannot confirm. They start no hold, and only continue one.
	if before.Policy == after.Policy && after.Overrides.Cleanup&override.Delete != 0 {
		former = former.Above(was.Configured.Retention())
	}
	// A limit that the request itself gives to the topic is not inherited.
	if own := after.Overrides.Millis; own.IsSet && own != before.Overrides.Millis {
		former[retainrules.ByAge] = 0
	}
	if own := after.Overrides.Bytes; own.IsSet && own != before.Overrides.Bytes {
		former[retainrules.BySize] = 0
	}
	return c.After.InheritedHold(after, former)
}
