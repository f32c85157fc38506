package root

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// applyWords updates the policy p as a client does: "on" and "off" concern compaction, "1h" and
// "inherit" the retention by age. "!" makes the update declarative, and "old" sends it as a lower
// level does.
func applyWords(t *testing.T, m *Machine, words string) {
	t.Helper()
	_, exists := m.State().NamedPolicy("p")
	c := &UpdatePolicy{Name: "p", Create: !exists}
	for word := range strings.FieldsSeq(words) {
		switch word {
		case "on", "off":
			c.Change.Compaction = new(word == "on")
		case "1h":
			c.Change.RetentionMaxAge = age(time.Hour)
		case "inherit":
			c.Unset = []string{"retention_max_age"}
		case "raise":
			raiseToCurrent(t, m)
			return
		case "other":
			c.Change.KeyIndex = new(true)
		}
	}
	if !strings.Contains(words, "old") {
		m.State().ImplyRetention(c, strings.Contains(words, "!"))
	}
	changePolicy(t, m, c)
}

func raiseToCurrent(t *testing.T, m *Machine) {
	t.Helper()
	registration := register(1, 1, 1)
	registration.AdvertisedLevel = storage.CurrentLevel
	want(t, m, registration, OutcomeOK)
	want(t, m, &SetLevel{Expect: m.State().Level, To: storage.CurrentLevel}, OutcomeOK)
}

func TestCompactionTurnsOffTheRetentionThatAPolicyDoesNotName(t *testing.T) {
	inv.Covers(t, "INV-A8")
	const implied, named, inherited = "off from compaction", "off from policy", "24h0m0s from default"
	for updates, want := range map[string]string{
		"on":                     implied,
		"other, on":              implied,
		"off, on":                implied,
		"on, on, other":          implied,
		"on 1h":                  "1h0m0s from policy",
		"1h, on":                 "1h0m0s from policy",
		"on, 1h":                 "1h0m0s from policy",
		"other":                  inherited,
		"on inherit":             inherited,
		"on, inherit":            inherited,
		"on, inherit, on, other": inherited,
		"old on, on, other":      inherited,
		"old on, ! other":        inherited,
		"old on, raise":          implied,
		"on inherit, raise":      implied,
		"on 1h, raise":           "1h0m0s from policy",
		"other, raise":           inherited,
		"on, raise, inherit":     inherited,
		"on, off":                named,
		"on, off, on":            named,
		"on, ! off":              inherited,
		"on 1h, ! inherit":       implied,
		"1h, ! on inherit":       implied,
		"1h, ! inherit":          inherited,
	} {
		m := New(storage.CurrentLevel)
		applyAll(t, m, foundAt(storage.LevelImpliedRetention, 1))
		changePolicy(t, m, &UpdatePolicy{Change: Settings{RetentionMaxAge: age(24 * time.Hour)}})
		for words := range strings.SplitSeq(updates, ",") {
			applyWords(t, m, words)
		}
		st := reload(t, m).State()
		p, _ := st.NamedPolicy("p")
		got := "off from " + st.Origin(p, "retention_max_age")
		if p.RetentionMaxAge.On {
			got = fmt.Sprint(p.RetentionMaxAge.Value, " from ", st.Origin(p, "retention_max_age"))
		}
		if got != want || p.Settings.Named().Sets("retention_max_age") != strings.HasSuffix(want, "policy") {
			t.Errorf("%s: got %s, with the named settings %v; want %s", updates, got, p.Settings.Named().Texts(), want)
		}
		if parsed, err := ParseSettings(p.Settings.Texts()); err != nil || parsed.Implied != p.Settings.Implied {
			t.Errorf("%s: a backup has %v (%v), want %v", updates, parsed.Implied, err, p.Settings.Implied)
		}
	}
}

func TestLowerLevelImpliesNoRetention(t *testing.T) {
	m := New(storage.CurrentLevel)
	applyAll(t, m, foundAt(storage.LevelImpliedRetention-1, 1))
	applyWords(t, m, "on")
	if p, _ := m.State().NamedPolicy("p"); len(p.Settings.Texts()) != 1 {
		t.Errorf("got the settings %v, want only compaction", p.Settings.Texts())
	}
}
