package root

import (
	"cmp"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

// heldChange is an unconfirmed change of a policy, stored as the update that undoes it. For a day,
// a topic that it holds keeps what it would keep if the change were undone.
type heldChange struct {
	version uint64 // the PolicyVersion that the change produced
	end     storage.Time
	former  Settings
	unset   []string // the settings that were inherited
	// keepsAll means that the earlier settings are unknown, or that the policy did not exist.
	keepsAll bool
	// holdsAll means that the change is also held for topics without protection.
	holdsAll bool
}

// Keeping describes what a topic keeps at some time.
type Keeping struct {
	// Configured follows from the topic's settings. Lasting adds the hold of an inherited
	// retention, which has no end. Enforced also adds the hold that lasts a day.
	Configured, Lasting, Enforced retainrules.Rules
	// HoldEnd is when the hold that lasts a day ends, or 0 if there is none.
	HoldEnd storage.Time
	// firstEnd is when the first of the changes that make up that hold is no longer held.
	firstEnd storage.Time
}

// IsHeld reports whether the topic keeps more than its settings say.
func (k Keeping) IsHeld() bool { return k.Enforced != k.Configured }

// AwaitsConfirmation reports whether a part of the hold has no end.
func (k Keeping) AwaitsConfirmation() bool { return k.Lasting != k.Configured }

func (k *Keeping) hold(former retainrules.Rules, end storage.Time) {
	if k.Configured.KeepsLessThan(former) {
		k.Enforced, k.HoldEnd = k.Enforced.Union(former), max(k.HoldEnd, end)
		k.firstEnd = min(cmp.Or(k.firstEnd, end), end)
	}
}

// KeepingOf returns what a topic keeps at a time.
func (s *State) KeepingOf(t *metadata.Topic, now storage.Time) Keeping {
	p, _ := s.PolicyOf(t)
	rules := p.Keeps()
	if rules == (retainrules.Rules{}) { // also without a policy, and in the staging topic
		return Keeping{}
	}
	named, _ := s.NamedPolicy(t.Policy)
	lasting := named.lastingRules(t)
	k := Keeping{Configured: rules, Lasting: lasting, Enforced: lasting}
	// Below the level, removing the protection has ended the stored hold.
	if now < t.Hold.End && (t.DeletionProtection || s.Level >= storage.LevelUnprotectedHolds) {
		k.hold(t.Hold.Rules, t.Hold.End)
	}
	if !t.DeletionProtection && !s.HoldsAllTopicsOf(t.Policy, now) {
		return k
	}
	// Undo the held changes of both policies, newest first.
	own, base := s.startUndo(t.Policy), s.startUndo(DefaultPolicy)
	if t.Policy == "" || t.Policy == DefaultPolicy {
		own = undoing{}
	}
	for {
		newest := &own
		if base.nextVersion() > own.nextVersion() {
			newest = &base
		}
		if newest.nextVersion() <= t.Hold.PolicyVersion {
			return k
		}
		switch c := newest.undoNext(); {
		case now >= c.end, !t.DeletionProtection && !c.holdsAll:
		case c.keepsAll:
			k.hold(retainrules.Rules{}, c.end)
		default:
			// The change can have ended the hold of an inherited retention, so that is undone too.
			former := NamedPolicy{Policy: s.rules().builtIn, Settings: own.settings, limits: named.limits}
			if named.Name == DefaultPolicy {
				former.Settings = base.settings
			}
			base.applyTo(&former.Policy)
			own.applyTo(&former.Policy)
			k.hold(former.lastingRules(t), c.end)
		}
	}
}

// HoldsAllTopicsOf reports whether a change of a policy, or of "default", is held even for the
// policy's topics without protection.
func (s *State) HoldsAllTopicsOf(policy string, now storage.Time) bool {
	holdsAll := func(c heldChange) bool { return c.holdsAll && now < c.end }
	return slices.ContainsFunc(s.startUndo(policy).held, holdsAll) ||
		slices.ContainsFunc(s.startUndo(DefaultPolicy).held, holdsAll)
}

// undoing is a policy whose held changes are being undone. Every scan does that for every protected
// topic, so it handles the DeletingSettings without the reflection of Settings.
type undoing struct {
	settings Settings
	held     []heldChange
}

func (s *State) startUndo(policy string) undoing {
	if i, exists := s.policyIndex(policy); exists {
		return undoing{s.Policies[i].Settings, s.Policies[i].held}
	}
	return undoing{}
}

// nextVersion returns the version of the newest change that is left, or 0.
func (u *undoing) nextVersion() uint64 {
	if len(u.held) == 0 {
		return 0
	}
	return u.held[len(u.held)-1].version
}

func (u *undoing) undoNext() *heldChange {
	c, s := &u.held[len(u.held)-1], &u.settings
	u.held = u.held[:len(u.held)-1]
	undoSetting(&s.SegmentMaxBytes, c.former.SegmentMaxBytes, c.unset, "segment_max_bytes")
	undoSetting(&s.RetentionMaxAge, c.former.RetentionMaxAge, c.unset, "retention_max_age")
	undoSetting(&s.RetentionMaxBytes, c.former.RetentionMaxBytes, c.unset, "retention_max_bytes")
	undoSetting(&s.Tiering, c.former.Tiering, c.unset, "tiering")
	undoSetting(&s.Compaction, c.former.Compaction, c.unset, "compaction")
	undoSetting(&s.TombstoneRetention, c.former.TombstoneRetention, c.unset, "tombstone_retention")
	return c
}

func undoSetting[T any](setting **T, former *T, unset []string, name string) {
	if former != nil || slices.Contains(unset, name) {
		*setting = former
	}
}

func (u *undoing) applyTo(p *Policy) {
	s := &u.settings
	p.SegmentMaxBytes = *cmp.Or(s.SegmentMaxBytes, &p.SegmentMaxBytes)
	p.RetentionMaxAge = *cmp.Or(s.RetentionMaxAge, &p.RetentionMaxAge)
	p.RetentionMaxBytes = *cmp.Or(s.RetentionMaxBytes, &p.RetentionMaxBytes)
	p.Tiering = *cmp.Or(s.Tiering, &p.Tiering)
	p.Compaction = *cmp.Or(s.Compaction, &p.Compaction)
	p.TombstoneRetention = *cmp.Or(s.TombstoneRetention, &p.TombstoneRetention)
}

// EnforcedPolicyOf is PolicyOf with the topic's hold applied. Whatever deletes records must use it.
func (s *State) EnforcedPolicyOf(t *metadata.Topic, now storage.Time) Policy {
	p, _ := s.PolicyOf(t)
	if k := s.KeepingOf(t, now); k.IsHeld() {
		p.RetentionMaxAge, p.RetentionMaxBytes = k.Enforced.Age, k.Enforced.Bytes
		p.Compaction, p.TombstoneRetention = k.Enforced.Compaction == retainrules.CompactionOn, k.Enforced.Tombstones
	}
	return p
}

// HoldAfter returns the hold to store with a topic that changes from before to after, or the zero
// value if the stored one stays. A confirmed change ends the topic's holds.
func (c Change) HoldAfter(before, after *metadata.Topic, confirmed bool) retainrules.Hold {
	next := *after
	next.Hold.Inherited = c.inheritedHoldAfter(before, after, confirmed)
	h := c.timedHoldAfter(before, &next, confirmed)
	if h.IsZero() && next.Hold.Inherited == before.Hold.Inherited {
		return retainrules.Hold{}
	}
	h = cmp.Or(h, before.Hold)
	h.Inherited = next.Hold.Inherited
	return h
}

// timedHoldAfter is the part of HoldAfter that lasts a day.
func (c Change) timedHoldAfter(before, after *metadata.Topic, confirmed bool) retainrules.Hold {
	// The stored hold covers changes of the topic's own binding and overrides. The root group holds
	// the changes of a policy.
	hasSameSettings := before.Policy == after.Policy && before.Overrides == after.Overrides
	if !confirmed && hasSameSettings && before.DeletionProtection == after.DeletionProtection {
		return retainrules.Hold{}
	}
	was, will := c.Before.KeepingOf(before, c.Time), c.After.KeepingOf(after, c.Time)
	startsHolds := after.DeletionProtection || c.HoldsAll
	if !startsHolds && was.HoldEnd == 0 && will.HoldEnd == 0 {
		return retainrules.Hold{}
	}
	// KeepingOf ignores the held policy changes up to this version, so the new hold must include
	// their effect. That is why it stores was.Enforced.
	h := retainrules.Hold{PolicyVersion: c.After.PolicyVersion}
	keepsLess := will.Configured.KeepsLessThan(was.Configured) || will.Lasting.KeepsLessThan(was.Lasting)
	switch {
	case confirmed:
	case startsHolds && will.Configured.Compaction != retainrules.CompactionOff &&
		after.Overrides.Declared.CompactionLag() < before.Overrides.Declared.CompactionLag():
		// Rules have no lag, so the topic keeps its superseded records by not being compacted.
		h.Rules, h.End = was.Enforced, c.Time+storage.Time(retainrules.HoldDuration)
		h.Rules.Compaction, h.Rules.Tombstones = retainrules.CompactionOff, tiering.Limit[time.Duration]{}
	case startsHolds && keepsLess:
		h.Rules, h.End = was.Enforced, c.Time+storage.Time(retainrules.HoldDuration)
	case will.Configured.KeepsLessThan(was.Enforced):
		// An earlier hold continues until its original end, also if the protection is removed.
		h.Rules, h.End = was.Enforced, was.HoldEnd
	}
	return h
}

// DeletingSettings returns the names in an update on which retainrules.Rules depend.
func DeletingSettings(change Settings, unset []string) []string {
	return slices.DeleteFunc([]string{
		"segment_max_bytes", "retention_max_age", "retention_max_bytes", "tiering", "compaction", "tombstone_retention",
	}, func(name string) bool { return !change.Sets(name) && !slices.Contains(unset, name) })
}

// heldAfter returns the held changes of the policy p after an update that produces a version. ok
// is false if the update needs a hold, and the feature level has none.
func (r *rules) heldAfter(p NamedPolicy, c *UpdatePolicy, version uint64) (_ []heldChange, ok bool) {
	if c.Time == 0 && !c.Confirmed {
		return p.held, true
	}
	named := DeletingSettings(c.Change, c.Unset)
	var held []heldChange
	for _, h := range p.held {
		if c.Confirmed { // for the settings that the update names, and no others
			h.former = h.former.Change(Settings{}, named)
			h.unset = slices.DeleteFunc(slices.Clone(h.unset), func(s string) bool { return slices.Contains(named, s) })
		}
		// Ended changes are dropped only from the front. After a wrong clock, an ended change can
		// follow one that has not ended, and KeepingOf must undo both to find the older settings.
		if !h.isEmpty() && (h.end > c.Time || len(held) > 0) {
			held = append(held, h)
		}
	}
	// For each deleting setting that the update changes, record the former value, or that the
	// setting was inherited.
	undo := heldChange{
		version:  version,
		end:      c.Time + storage.Time(retainrules.HoldDuration),
		keepsAll: c.Create,
		holdsAll: c.HoldsAll,
	}
	next := p.Settings.Change(c.Change, c.Unset)
	for _, name := range named {
		switch f := settings[settingIndex(name)]; {
		case c.Create, f.isEqual(&p.Settings, &next):
		case f.has(&p.Settings):
			f.in(&undo.former).Set(f.in(&p.Settings))
		default:
			undo.unset = append(undo.unset, name)
		}
	}
	if c.Confirmed || undo.isEmpty() {
		return held, true
	}
	if r.maxHeldChanges == 0 {
		return nil, false
	}
	if held = append(held, undo); len(held) > r.maxHeldChanges {
		// Dropping the oldest change loses its settings. Its successor therefore keeps all records
		// until both have ended, which can only delay deletions (INV-F1).
		held[1].keepsAll, held[1].end = true, max(held[0].end, held[1].end)
		held[1].holdsAll = held[0].holdsAll || held[1].holdsAll
		held = held[1:]
	}
	return held, true
}

func (h heldChange) isEmpty() bool { return !h.keepsAll && h.former == Settings{} && len(h.unset) == 0 }

// WithUpdates returns the state after updates that are only planned, without validating them.
func (s *State) WithUpdates(updates []*UpdatePolicy) *State {
	if len(updates) == 0 {
		return s
	}
	next := *s
	next.Policies = slices.Clone(s.Policies)
	for _, c := range updates {
		name := cmp.Or(c.Name, DefaultPolicy)
		i, exists := next.policyIndex(name)
		if !exists {
			next.Policies = slices.Insert(next.Policies, i, NamedPolicy{Name: name})
		}
		next.Policies[i].Settings = next.Policies[i].Settings.Change(c.Change, c.Unset)
	}
	return s.withPolicies(next.Policies, s.PolicyVersion)
}
