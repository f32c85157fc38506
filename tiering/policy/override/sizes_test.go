package override

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

func TestSizeAppliesOnceItIsDeclaredAtItsLevel(t *testing.T) {
	declare := func(s Set, name, value string, level storage.Level) Set {
		changes := map[string]string{name: value}
		next, err := s.With(changes)
		if err != nil {
			t.Fatal(err)
		}
		return next.AfterDeclaring(s, changes, level)
	}
	const level, policy = storage.LevelLargeRecords, batch.DefaultLimit
	dormant := declare(Set{}, NameMessageBytes, "4000000", level-1)
	active := declare(dormant, NameMessageBytes, "4000000", level)
	removed := declare(active, NameMessageBytes, Inherit, level)
	tooHigh := declare(Set{}, NameMessageBytes, Unlimited, level)
	invalid := declare(Set{}, NameMessageBytes, "-5", level)
	for name, c := range map[string]struct {
		set    Set
		policy batch.Limit
		want   Sizes
	}{
		"an existing topic":    {Set{}, policy, Sizes{Record: policy}},
		"a higher policy":      {Set{}, 2 << 20, Sizes{Record: 2 << 20, KafkaBatch: 2 << 20}},
		"an earlier level":     {dormant, policy, Sizes{Record: policy}},
		"another change since": {declare(dormant, NameMillis, "1", level), policy, Sizes{Record: policy}},
		"declared again":       {active, 7 << 20, Sizes{4_000_000, 4_000_000, true}},
		"removed":              {removed, policy, Sizes{policy, 1_048_588, false}},
		"invalid":              {invalid, policy, Sizes{policy, 1_048_588, false}},
		"zero":                 {declare(Set{}, NameMessageBytes, "0", level), policy, Sizes{1, 0, true}},
		"too high":             {tooHigh, policy, Sizes{batch.MaxLimit, storage.MaxBatchBytes, true}},
	} {
		if got := FromProto(c.set.ToProto()).Sizes(c.policy); got != c.want {
			t.Errorf("%s: got %+v, want %+v", name, got, c.want)
		}
	}
}

func TestInvalidSizeDoesNotReplaceOneThatApplies(t *testing.T) {
	active := Set{Declared: NameMessageBytes + "=8000000\n", KafkaSizes: true}
	_, err := active.With(map[string]string{NameMessageBytes: "8MB"})
	if !errors.Is(err, storage.ErrInvalid) {
		t.Errorf("got %v", err)
	}
}
