package override

import (
	"maps"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// declareAt returns the overrides of a topic that is created with some settings at a level.
func declareAt(t *testing.T, level storage.Level, partitions int, settings map[string]string) Set {
	t.Helper()
	changes := maps.Clone(settings)
	Set{}.ResolveUnits(changes, level)
	s, err := Set{}.With(changes)
	if err != nil {
		t.Fatal(err)
	}
	s = s.AfterDeclaring(Set{}, changes, level)
	s.KafkaSizes = s.KafkaSizes || (partitions > 0 && level >= storage.LevelLargeRecords)
	s.KafkaCodecs = partitions > 0 && level >= storage.LevelTopicCodecs
	return s
}

func TestUpgradeMakesATopicEqualToANewOne(t *testing.T) {
	inv.Covers(t, "INV-A9")
	for _, settings := range []map[string]string{
		{},
		{NameMessageBytes: "2000000"},
		{NameMessageBytes: "8MB"},
		{NameCompression: "zstd"},
		{NameCompression: "producer", NameTombstones: "1000", NameMessageBytes: "1KiB"},
	} {
		for _, partitions := range []int{0, 3} {
			want := declareAt(t, storage.CurrentLevel, partitions, settings)
			for level := storage.LevelDeclaredSettings; level <= storage.CurrentLevel; level++ {
				old := declareAt(t, level, partitions, settings)
				listed := old.ListLegacy(partitions, storage.CurrentLevel)
				if (len(listed) == 0) != (old == want) {
					t.Errorf("%v, %d partitions, level %d: got the list %v for %+v, and a new topic has %+v",
						settings, partitions, level, listed, old, want)
				}
				if got := old.Upgrade(partitions, storage.CurrentLevel); got != want {
					t.Errorf("%v, %d partitions, level %d: got %+v, want %+v", settings, partitions, level, got, want)
				}
				if got := old.Upgrade(partitions, level); got != old {
					t.Errorf("%v, %d partitions: at its own level %d, got %+v, want %+v",
						settings, partitions, level, got, old)
				}
			}
		}
	}
}

func TestUpgradeForgetsFormerPartitions(t *testing.T) {
	s := Set{Bytes: Limit{true, 1000}}.AfterPartitions(8)
	if listed := s.ListLegacy(0, storage.CurrentLevel); len(listed) != 1 || listed[0].Setting != NameBytes {
		t.Errorf("got %v, want only %s", listed, NameBytes)
	}
	if got := s.Upgrade(0, storage.CurrentLevel); got.FormerPartitions != 0 || got.KeepsLike(s) {
		t.Errorf("got %+v, want no former partitions, as a change of what the topic keeps", got)
	}
}

func TestConversionStopsNoClient(t *testing.T) {
	inv.Covers(t, "INV-A9")
	if got, want := (Set{}).AfterConversion(false), declareAt(t, storage.CurrentLevel, 1, nil); got != want {
		t.Errorf("a first conversion gives %+v, want %+v", got, want)
	}
	if got := (Set{}).AfterConversion(true); got.KafkaCodecs || !got.KafkaSizes {
		t.Errorf("a second conversion gives %+v, want Kafka's sizes without its codecs", got)
	}
	dormant := declareAt(t, storage.LevelLargeRecords-1, 0, map[string]string{NameMessageBytes: "1000"})
	if got := dormant.AfterConversion(false); got.HasOwnSize() {
		t.Errorf("got %+v, want the earlier size to stay without effect", got)
	}
}

func TestOnlyANewSizeWithAUnitBecomesBytes(t *testing.T) {
	const level = storage.LevelSizeUnits
	for _, c := range []struct {
		stored, sent string
		level        storage.Level
		want         string
	}{
		{"", "8MB", level, "8000000"},
		{"", "1.5 MiB", level, "1572864"},
		{"1000", "8MB", level, "8000000"},
		{"8MB", "4MB", level, "4000000"},
		{"8MB", "8MB", level, "8MB"},
		{"", "8MB", level - 1, "8MB"},
		{"", "8XB", level, "8XB"},
		{"", "1e3", level, "1e3"},
		{"", "-1", level, "-1"},
		{"", "+0100", level, "+0100"},
		{"1000", Inherit, level, ""},
	} {
		var before Set
		if c.stored != "" {
			before = declareAt(t, level-1, 0, map[string]string{NameMessageBytes: c.stored})
		}
		changes := map[string]string{NameMessageBytes: c.sent}
		before.ResolveUnits(changes, c.level)
		after, err := before.With(changes)
		after = after.AfterDeclaring(before, changes, c.level)
		applies := slices.Contains([]string{"8000000", "1572864", "4000000", "+0100"}, c.want)
		if got := after.Declared.Find(NameMessageBytes); err != nil || got != c.want || after.HasOwnSize() != applies {
			t.Errorf("%+v: got %q (%v), which applies: %t", c, got, err, after.HasOwnSize())
		}
	}
}
