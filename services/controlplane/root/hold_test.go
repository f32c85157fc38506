package root

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/policy/override"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

const day = storage.Time(24 * time.Hour)

func foundAtHoldLevel() Command {
	found := founding(1)
	found.Level = storage.LevelHolds
	return found
}

func goldenHoldCommands() []Command {
	update := func(n byte, at storage.Time, confirmed bool, c Settings, unset ...string) Command {
		return &UpdatePolicy{
			Name: "p", Create: n == 1, Nonce: nonce(n), ExpectVersion: uint64(n), Change: c, Unset: unset,
			Time: at, Confirmed: confirmed,
		}
	}
	return []Command{
		foundAtHoldLevel(),
		update(1, 1, false, Settings{RetentionMaxAge: age(9 * time.Hour)}),
		update(2, day+1, false, Settings{Compaction: new(true), RetentionMaxBytes: size(1 << 30)}, "retention_max_age"),
		update(3, day+2, true, Settings{Compaction: new(true)}),
	}
}

// recordSet has a bit for each of some sample records: of several ages, behind several amounts of
// newer data, and superseded or a tombstone.
type recordSet uint16

// keptBy is the model's own reading of a policy.
func keptBy(p Policy) (kept recordSet) {
	within := func(l tiering.Limit[time.Duration], hours time.Duration) bool {
		return !l.On || l.Value > hours*time.Hour
	}
	fits := func(gib uint64) bool { return !p.RetentionMaxBytes.On || p.RetentionMaxBytes.Value > gib<<30 }
	compacts := p.Compaction && p.Tiering
	for i, keeps := range []bool{
		within(p.RetentionMaxAge, 3), within(p.RetentionMaxAge, 9), fits(3), fits(9),
		!compacts, !compacts || within(p.TombstoneRetention, 3), !compacts || within(p.TombstoneRetention, 9),
	} {
		if keeps {
			kept |= 1 << i
		}
	}
	return kept
}

// promise says that a topic keeps some records until a time.
type promise struct {
	kept  recordSet
	until storage.Time
}

// holdWorld makes random requests, and checks them against what their authors were told.
type holdWorld struct {
	*testing.T
	random   *rand.Rand
	machine  *Machine
	now      storage.Time
	topics   []*metadata.Topic
	promises map[string][]promise
	// lastUnconfirmed is the time of the last request that could start a hold.
	lastUnconfirmed storage.Time
	history         []string
	held, named     int
}

var holdPolicies = []string{DefaultPolicy, "a", "b"}

func pick[T any](r *rand.Rand, from ...T) T { return from[r.IntN(len(from))] }

func (w *holdWorld) randomPolicyCommand(confirmed, holdsAll bool) Command {
	st, r := w.machine.State(), w.random
	c := &UpdatePolicy{
		Name:          pick(r, holdPolicies...),
		ExpectVersion: st.PolicyVersion,
		Time:          w.now,
		Confirmed:     confirmed,
		HoldsAll:      holdsAll,
	}
	binary.BigEndian.PutUint64(c.Nonce[:], st.PolicyVersion)
	_, exists := st.NamedPolicy(c.Name)
	c.Create = !exists
	if exists && r.IntN(30) == 0 {
		return &DeletePolicy{Name: c.Name, Nonce: c.Nonce, ExpectVersion: c.ExpectVersion}
	}
	ages := []*tiering.Limit[time.Duration]{{}, age(2 * time.Hour), age(8 * time.Hour)}
	for range 1 + r.IntN(2) {
		switch r.IntN(7) {
		case 0:
			c.Change.RetentionMaxAge = pick(r, ages...)
		case 1:
			c.Change.RetentionMaxBytes = pick(r, &tiering.Limit[uint64]{}, size(2<<30), size(8<<30))
		case 2:
			c.Change.Compaction = new(r.IntN(2) == 0)
		case 3:
			c.Change.TombstoneRetention = pick(r, ages...)
		case 4:
			c.Change.Tiering = new(r.IntN(3) > 0)
		case 5:
			c.Change.SegmentMaxBytes = new(pick[uint64](r, 1<<20, 2<<30))
		default:
			c.Unset = append(c.Unset, pick(r, "retention_max_age", "retention_max_bytes", "compaction", "tiering"))
		}
	}
	return c
}

func (w *holdWorld) randomTopicCommand() (c metadata.UpdateTopic) {
	switch r := w.random; r.IntN(8) {
	case 0:
		c.DeletionProtection = new(r.IntN(3) > 0)
	case 1, 2, 3:
		c.Overrides = &override.Set{
			Cleanup: override.Cleanup(r.IntN(4)),
			Millis:  pick(r, override.Limit{}, override.Limit{IsSet: true, Value: 2 * time.Hour.Milliseconds()}),
			Bytes:   pick(r, override.Limit{}, override.Limit{IsSet: true, Value: 2 << 30}),
		}
	default:
		c.Policy = new(pick(r, holdPolicies...))
	}
	return c
}

func (w *holdWorld) step() {
	w.now += pick(w.random, 1, day/100, day/100, day/7, day/2)
	confirmed, before := w.random.IntN(4) == 0, slices.Clone(w.topics)
	change := Change{Before: w.machine.State(), After: w.machine.State(), Time: w.now}
	change.HoldsAll = change.Before.Level >= storage.LevelUnprotectedHolds && w.random.IntN(3) == 0
	if i := w.random.IntN(2 * len(w.topics)); i < len(w.topics) {
		c := w.randomTopicCommand()
		c.Hold = change.HoldAfter(before[i], c.ApplyTo(before[i]), confirmed)
		w.topics[i] = c.ApplyTo(before[i])
		w.history = append(w.history, fmt.Sprintf("%d confirmed=%t %+v", w.now, confirmed, *w.topics[i]))
	} else {
		c := w.randomPolicyCommand(confirmed, change.HoldsAll)
		apply(w.T, w.machine, c)
		change.After = w.machine.State()
		entry, _ := Encode(c)
		w.history = append(w.history, fmt.Sprintf("%d confirmed=%t %x", w.now, confirmed, entry))
	}
	if !confirmed {
		w.lastUnconfirmed = w.now
	}
	for i := range w.topics {
		w.judge(change, before[i], w.topics[i], confirmed)
	}
}

func (w *holdWorld) judge(c Change, before, after *metadata.Topic, confirmed bool) {
	r, named := c.Compare(before, after)
	was := keptBy(c.Before.EnforcedPolicyOf(before, w.now))
	configured, _ := c.After.PolicyOf(after)
	former, _ := c.Before.PolicyOf(before)
	if !named && (was&^keptBy(c.After.EnforcedPolicyOf(after, w.now)) != 0 ||
		keptBy(former)&^keptBy(configured) != 0) {
		w.Fatalf("topic %s keeps less, and the response does not name it", after.Name)
	}
	// A protected topic must also outlast the end of a hold that had no end.
	lasted, lasts := c.Before.EnforcedPolicyOf(before, math.MaxInt64), c.After.EnforcedPolicyOf(after, math.MaxInt64)
	lost := keptBy(former)&^keptBy(configured) | keptBy(lasted)&^keptBy(lasts)
	switch {
	case named && confirmed, !after.DeletionProtection && c.After.Level < storage.LevelUnprotectedHolds:
		w.promises[after.Name] = nil
	case !after.DeletionProtection && !c.HoldsAll: // it follows this change, but earlier holds continue
		for i := range w.promises[after.Name] {
			w.promises[after.Name][i].kept &^= lost
		}
	case lost != 0:
		w.promises[after.Name] = append(w.promises[after.Name], promise{lost, w.now + day})
		w.held++
		if r.HoldEnd != w.now+day {
			w.Fatalf("topic %s is reported as held until %d", after.Name, r.HoldEnd)
		}
	}
	if named {
		w.named++
	}
}

func (w *holdWorld) checkPromises(st *State) {
	for _, t := range w.topics {
		configured, _ := st.PolicyOf(t)
		if keptBy(configured)&^keptBy(st.EnforcedPolicyOf(t, w.now)) != 0 {
			w.Fatalf("a hold makes topic %s keep less than its settings", t.Name)
		}
		for _, p := range w.promises[t.Name] {
			if p.until > w.now && p.kept&^keptBy(st.EnforcedPolicyOf(t, p.until-1)) != 0 {
				w.Fatalf("topic %s loses records %07b before %d", t.Name, p.kept, p.until)
			}
		}
		mayLast := configured.Compaction && st.Level >= storage.LevelInheritedHolds
		if k := st.KeepingOf(t, w.lastUnconfirmed+day); k.HoldEnd != 0 || (k.IsHeld() && !mayLast) {
			w.Fatalf("topic %s is held for more than a day", t.Name)
		}
	}
}

func TestRandomChangesAreNamedAndHeld(t *testing.T) {
	inv.Covers(t, "INV-F1")
	held, named := 0, 0
	for seed := range uint64(900) {
		w := &holdWorld{
			T: t, random: rand.New(rand.NewPCG(seed, 0)), machine: New(storage.CurrentLevel),
			promises: map[string][]promise{},
		}
		found := founding(1)
		found.Level = []storage.Level{storage.LevelHolds, storage.LevelInheritedHolds, storage.CurrentLevel}[seed%3]
		want(t, w.machine, found, OutcomeOK)
		for i, policy := range holdPolicies {
			w.topics = append(
				w.topics,
				&metadata.Topic{Name: fmt.Sprint("t", i), Policy: policy, DeletionProtection: true},
			)
		}
		func() {
			defer func() {
				if t.Failed() {
					t.Logf("seed %d: %q", seed, w.history)
				}
			}()
			for range 60 {
				w.step()
				w.checkPromises(w.machine.State())
			}
			restored := New(storage.CurrentLevel)
			if err := restored.Restore(bytes.NewReader(snapshot(t, w.machine))); err != nil {
				t.Fatal(err)
			}
			w.checkPromises(restored.State())
		}()
		held, named = held+w.held, named+w.named
	}
	if held < 1000 || named <= held {
		t.Fatalf("only %d changes were held, and %d named", held, named)
	}
}

// changeDefault applies an update of the default policy.
func changeDefault(t *testing.T, m *Machine, at storage.Time, confirmed bool, c Settings) {
	t.Helper()
	v := m.State().PolicyVersion
	want(
		t,
		m,
		&UpdatePolicy{Nonce: nonce(byte(v)), ExpectVersion: v, Change: c, Time: at, Confirmed: confirmed},
		OutcomeOK,
	)
}

func TestConfirmationEndsOnlyTheHoldsOfItsSettings(t *testing.T) {
	inv.Covers(t, "INV-F1")
	m, topic := New(storage.CurrentLevel), &metadata.Topic{DeletionProtection: true}
	want(t, m, foundAtHoldLevel(), OutcomeOK)
	changeDefault(t, m, 1, false, Settings{RetentionMaxAge: age(time.Hour), Compaction: new(true)})
	changeDefault(t, m, 2, true, Settings{Compaction: new(true), Tiering: new(true)})
	if k := m.State().
		KeepingOf(topic, 3); k.Enforced != (retainrules.Rules{Compaction: retainrules.CompactionOn}) ||
		k.HoldEnd != day+1 {
		t.Errorf("after confirming compaction: %+v", k)
	}
	changeDefault(t, m, 4, true, Settings{RetentionMaxAge: age(time.Hour)})
	if k := m.State().KeepingOf(topic, 5); k.HoldEnd != 0 {
		t.Errorf("after confirming both: %+v", k)
	}
}

// The earlier limit stays in force, so that a hold does not fill the disks.
func TestHoldKeepsTheEarlierLimitAndSurvivesManyChanges(t *testing.T) {
	inv.Covers(t, "INV-F1")
	m, topic := New(storage.CurrentLevel), &metadata.Topic{DeletionProtection: true}
	want(t, m, foundAtHoldLevel(), OutcomeOK)
	changeDefault(t, m, 1, true, Settings{RetentionMaxAge: age(100 * time.Hour)})
	for i := range 2 * m.State().rules().maxHeldChanges {
		changeDefault(t, m, 1, false, Settings{RetentionMaxAge: age(time.Duration(99-i) * time.Hour)})
		got, wanted := m.State().EnforcedPolicyOf(topic, 2).RetentionMaxAge, tiering.Max(100*time.Hour)
		if i >= m.State().rules().maxHeldChanges {
			wanted = tiering.Limit[time.Duration]{}
		}
		if p, _ := m.State().
			NamedPolicy(DefaultPolicy); got != wanted ||
			len(p.held) > m.State().rules().maxHeldChanges {
			t.Fatalf("after %d changes, %d are stored, and the limit is %+v", i+1, len(p.held), got)
		}
	}
}

func TestHoldIsRefusedBelowItsFeatureLevel(t *testing.T) {
	m, found := New(storage.CurrentLevel), founding(1)
	found.Level = storage.LevelHolds - 1
	want(t, m, found, OutcomeOK)
	before := m.State()
	want(t, m, goldenHoldCommands()[1], OutcomeInvalid)
	if m.State() != before {
		t.Error("the refused update has changed the state")
	}
}

// A new setting that deletes records must be added to DeletingSettings.
func TestOnlyDeletingSettingsChangeWhatIsKept(t *testing.T) {
	topic := &metadata.Topic{Overrides: override.Set{
		Cleanup: override.Compact | override.Delete, Bytes: override.Limit{IsSet: true},
	}}
	keeps := func(s Settings) [2]retainrules.Rules {
		p := s.applyTo(rulesOf(storage.CurrentLevel).builtIn)
		return [2]retainrules.Rules{retainrules.Of(p.Tiers()), retainrules.Of(p.withOverrides(topic).Tiers())}
	}
	every := everySetting()
	if others := every.Change(Settings{}, DeletingSettings(every, nil)); keeps(others) != keeps(Settings{}) {
		t.Errorf("the other settings lead to %+v", keeps(others))
	}
}

func TestConfirmedUpdateDoesNotEndTheHoldOfANewPolicy(t *testing.T) {
	inv.Covers(t, "INV-F1")
	m := New(storage.CurrentLevel)
	for _, c := range goldenHoldCommands()[:2] {
		want(t, m, c, OutcomeOK)
	}
	want(t, m, &UpdatePolicy{
		Name: "p", Nonce: nonce(2), ExpectVersion: 2, Change: Settings{Tiering: new(true)}, Time: 2, Confirmed: true,
	}, OutcomeOK)
	if k := m.State().
		KeepingOf(&metadata.Topic{Policy: "p", DeletionProtection: true}, 3); k.Enforced != (retainrules.Rules{}) {
		t.Errorf("a topic that had no policy keeps %v", k.Enforced)
	}
}

func BenchmarkReductionsOf10000HeldTopics(b *testing.B) {
	topics := make([]*metadata.Topic, 10_000)
	for i := range topics {
		topics[i] = &metadata.Topic{Name: fmt.Sprintf("t%05d", i), DeletionProtection: true}
	}
	before, _ := New(storage.CurrentLevel).State().DryRun(foundAtHoldLevel())
	after, _ := before.DryRun(&UpdatePolicy{
		Nonce: nonce(1), ExpectVersion: 1, Change: Settings{RetentionMaxAge: age(time.Hour)}, Time: 1,
	})
	for b.Loop() {
		change := Change{Before: before, After: after, Time: 1}
		if n := len(change.Reductions(slices.Values(topics))); n != len(topics) {
			b.Fatalf("got %d reductions, want %d", n, len(topics))
		}
	}
}
