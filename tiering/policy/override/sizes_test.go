package override

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

func TestSizeAppliesOnceItIsDeclaredAgain(t *testing.T) {
	declare := func(s Set, name, value string) Set {
		changes := map[string]string{name: value}
		next, err := s.With(changes)
		if err != nil {
			t.Fatal(err)
		}
		return next.AfterDeclaring(s, changes)
	}
	const policy = batch.DefaultLimit
	dormant := Set{Declared: NameMessageBytes + "=4000000\n"}
	active := declare(dormant, NameMessageBytes, "4000000")
	removed := declare(active, NameMessageBytes, Inherit)
	tooHigh := declare(Set{}, NameMessageBytes, Unlimited)
	invalid := declare(Set{}, NameMessageBytes, "-5")
	for name, c := range map[string]struct {
		set    Set
		policy batch.Limit
		want   Sizes
	}{
		"an existing topic":    {Set{}, policy, Sizes{Record: policy}},
		"a higher policy":      {Set{}, 2 << 20, Sizes{Record: 2 << 20, KafkaBatch: 2 << 20}},
		"an earlier release":   {dormant, policy, Sizes{Record: policy}},
		"another change since": {declare(dormant, NameMillis, "1"), policy, Sizes{Record: policy}},
		"declared again":       {active, 7 << 20, Sizes{4_000_000, 4_000_000, true}},
		"removed":              {removed, policy, Sizes{policy, 1_048_588, false}},
		"invalid":              {invalid, policy, Sizes{policy, 1_048_588, false}},
		"zero":                 {declare(Set{}, NameMessageBytes, "0"), policy, Sizes{1, 0, true}},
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
