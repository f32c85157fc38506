package override

import (
	"maps"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// declareAt returns the overrides that a release of some level has stored for a new topic.
func declareAt(t *testing.T, level storage.Level, partitions int, settings map[string]string) Set {
	t.Helper()
	changes := maps.Clone(settings)
	if level >= storage.FloorLevel {
		Set{}.ResolveUnits(changes)
	}
	s, err := Set{}.With(changes)
	if err != nil {
		t.Fatal(err)
	}
	s = s.AfterDeclaring(Set{}, changes)
	s.KafkaSizes = (s.KafkaSizes || partitions > 0) && level >= storage.LevelLargeRecords
	s.KafkaCodecs = partitions > 0 && level >= storage.LevelTopicCodecs
	s.OwnCompression = s.OwnCompression && level >= storage.LevelTopicCodecs
	s.OwnTombstones = s.OwnTombstones && level >= storage.LevelOwnTombstones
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
				listed := old.ListLegacy(partitions)
				if (len(listed) == 0) != (old == want) {
					t.Errorf("%v, %d partitions, level %d: got the list %v for %+v, and a new topic has %+v",
						settings, partitions, level, listed, old, want)
				}
				if got := old.Upgrade(partitions); got != want {
					t.Errorf("%v, %d partitions, level %d: got %+v, want %+v", settings, partitions, level, got, want)
				}
			}
		}
	}
}

func TestUpgradeForgetsFormerPartitions(t *testing.T) {
	s := Set{Bytes: Limit{true, 1000}}.AfterPartitions(8)
	if listed := s.ListLegacy(0); len(listed) != 1 || listed[0].Setting != NameBytes {
		t.Errorf("got %v, want only %s", listed, NameBytes)
	}
	if got := s.Upgrade(0); got.FormerPartitions != 0 || got.KeepsLike(s) {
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
	for _, c := range []struct {
		stored, sent string
		want         string
	}{
		{"", "8MB", "8000000"},
		{"", "1.5 MiB", "1572864"},
		{"1000", "8MB", "8000000"},
		{"8MB", "4MB", "4000000"},
		{"8MB", "8MB", "8MB"},
		{"", "8XB", "8XB"},
		{"", "1e3", "1e3"},
		{"", "-1", "-1"},
		{"", "+0100", "+0100"},
		{"1000", Inherit, ""},
	} {
		var before Set
		if c.stored != "" {
			before = declareAt(t, storage.FloorLevel-1, 0, map[string]string{NameMessageBytes: c.stored})
		}
		changes := map[string]string{NameMessageBytes: c.sent}
		before.ResolveUnits(changes)
		after, err := before.With(changes)
		after = after.AfterDeclaring(before, changes)
		applies := slices.Contains([]string{"8000000", "1572864", "4000000", "+0100"}, c.want)
		if got := after.Declared.Find(NameMessageBytes); err != nil || got != c.want || after.HasOwnSize() != applies {
			t.Errorf("%+v: got %q (%v), which applies: %t", c, got, err, after.HasOwnSize())
		}
	}
}
