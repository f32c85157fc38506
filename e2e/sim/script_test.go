package sim

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/storage"
)

// step is the name of a kind, followed by its arguments. It never refers to another step, so every
// subset of a script is a script.
type step []string

func (s step) String() string { return strings.Join(s, " ") }

// script is one run. Its seed decides network delays and torn writes.
type script struct {
	seed    uint64
	brokers int
	level   storage.Level // at the start; 0 means the current level
	limits  limits
	steps   []step
}

const scriptHeader = "seed %d brokers %d\n"

func (s script) String() string {
	var text strings.Builder
	fmt.Fprintf(&text, scriptHeader, s.seed, s.brokers)
	if s.level != 0 {
		fmt.Fprintf(&text, "level %d\n", s.level)
	}
	for _, name := range slices.Sorted(maps.Keys(s.limits)) {
		fmt.Fprintln(&text, "limit", name, s.limits[name])
	}
	for _, step := range s.steps {
		fmt.Fprintln(&text, step)
	}
	return text.String()
}

func parseScript(text string) (s script, _ error) {
	s.limits = limits{}
	for line := range strings.Lines(text) {
		line, _, _ = strings.Cut(line, "#")
		switch fields := step(strings.Fields(line)); {
		case len(fields) == 0:
		case s.brokers == 0:
			if _, err := fmt.Sscanf(fields.String(), scriptHeader, &s.seed, &s.brokers); err != nil {
				return s, fmt.Errorf("the first line is %q, not like %q", fields, "seed 1 brokers 3")
			}
		case fields[0] == "level":
			s.level = storage.Level(number(fields[len(fields)-1]))
			if len(fields) != 2 || s.level < storage.FloorLevel || s.level > storage.CurrentLevel {
				return s, fmt.Errorf("%q: want a level from %d to %d", fields, storage.FloorLevel, storage.CurrentLevel)
			}
		case fields[0] == "limit":
			if len(fields) != 3 || limitChoices[fields[1]] == "" || number(fields[2]) <= 0 {
				return s, fmt.Errorf("%q is no limit: see limits_test.go", fields)
			}
			s.limits[fields[1]] = number(fields[2])
		default:
			k := findKind(fields[0])
			if k == nil {
				return s, fmt.Errorf("%q is no step: see kinds_test.go", fields)
			}
			if !slices.EqualFunc(listChoices(k.usage), fields[1:], slices.Contains) {
				return s, fmt.Errorf("%q does not match %q", fields, k.usage)
			}
			s.steps = append(s.steps, fields)
		}
	}
	return s, nil
}

// shrink removes brokers, the level, steps and limits for as long as the script still fails.
func shrink(s script, fails func(script) bool) script {
	if fewer := (script{s.seed, 3, s.level, s.limits, s.steps}); s.brokers > 3 && fails(fewer) {
		s = fewer
	}
	if current := (script{s.seed, s.brokers, 0, s.limits, s.steps}); s.level != 0 && fails(current) {
		s = current
	}
	s.steps = shorten(s.steps, func(steps []step) bool {
		return fails(script{s.seed, s.brokers, s.level, s.limits, steps})
	})
	keepLimits := func(names []string) script {
		kept := maps.Clone(s.limits)
		maps.DeleteFunc(kept, func(name string, _ int) bool { return !slices.Contains(names, name) })
		return script{s.seed, s.brokers, s.level, kept, s.steps}
	}
	names := slices.Sorted(maps.Keys(s.limits))
	return keepLimits(shorten(names, func(names []string) bool { return fails(keepLimits(names)) }))
}

// shorten removes ever smaller runs of a list's entries for as long as the rest still fails.
func shorten[E any](list []E, fails func([]E) bool) []E {
	for size := (len(list) + 1) / 2; size > 0; {
		before := len(list)
		for from := 0; from < len(list); {
			if shorter := slices.Concat(list[:from], list[min(from+size, len(list)):]); fails(shorter) {
				list = shorter
			} else {
				from += size
			}
		}
		if size > 1 || len(list) == before {
			size /= 2
		}
	}
	return list
}

func TestScriptsAreReadBack(t *testing.T) {
	s := generate(7, 500)
	s.level = storage.FloorLevel
	want := s.String()
	if got, err := parseScript("# a comment\n" + want); err != nil || got.String() != want {
		t.Errorf("got %v, %v", got, err)
	}
	for _, bad := range []string{
		"roll t0", want + "dance", want + "roll", want + "roll t9", want + "limit x 1", want + "level 999",
	} {
		if _, err := parseScript(bad); err == nil {
			t.Errorf("accepted %q", strings.TrimPrefix(bad, want))
		}
	}
}

func TestShrinkingKeepsOnlyTheCause(t *testing.T) {
	s := generate(7, 60)
	s.steps[3], s.steps[30], s.steps[58] = step{"cause"}, step{"cause"}, step{"cause"}
	s.limits["cause"] = 1
	got := shrink(s, func(s script) bool { return strings.Count(s.String(), "cause") == 4 })
	if got.String() != "seed 7 brokers 3\nlimit cause 1\ncause\ncause\ncause\n" {
		t.Errorf("got the script %q, want only the four lines with a cause", got)
	}
}
