package override

import (
	"errors"
	"maps"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

func TestDeclaredSettingsReadBackUnchanged(t *testing.T) {
	want := map[string]string{
		"segment.ms": "05", "leader.replication.throttled.replicas": "", NameCompactionLag: Unlimited,
		NameTimestampType: "LogAppendTime", NameInSync: "3", NameMillis: "1",
	}
	s, err := Set{}.With(want)
	if s = FromProto(s.ToProto()); err != nil || !maps.Equal(s.Texts(), want) {
		t.Fatalf("got %v, %v", s.Texts(), err)
	}
	if d := s.Declared; d.CompactionLag() < 200*365*24*time.Hour || !d.ShowsAppendTime() || len(d.ListInert()) != 2 {
		t.Errorf("%q has the lag %v, and no effect for %v", d, d.CompactionLag(), d.ListInert())
	}
	for quorum, unmet := range map[int]int{2: 1, 3: 0} {
		if got := s.Declared.ListShortfalls(Guarantees{Replicas: 3, Quorum: quorum}); len(got) != unmet {
			t.Errorf("a quorum of %d: %v", quorum, got)
		}
	}
	if !s.Extends(tiering.Policy{Compaction: true}) || s.Extends(tiering.Policy{}) {
		t.Error("a lag keeps records longer exactly if the policy compacts")
	}
	for _, setting := range ListSettings() {
		want[setting.Name] = Inherit
	}
	if s, err = s.With(want); err != nil || !s.IsZero() {
		t.Errorf("%+v remains: %v", s, err)
	}
}

func TestInvalidDeclarationsAreRefused(t *testing.T) {
	for name, value := range map[string]string{
		"segment.mss": "1", "segment.ms": "1\nmin.compaction.lag.ms=5", "flush.ms": strings.Repeat("1", maxDeclaredBytes),
		NameCompactionLag: "-1", NameInSync: "0", NameTombstones: "1d", NameTimestampType: "logappendtime",
		NameMaxCompactionLag: "0", NameTimestampAfter: "-1",
	} {
		if _, err := (Set{}).With(map[string]string{name: value}); !errors.Is(err, storage.ErrInvalid) ||
			!strings.Contains(err.Error(), name) {
			t.Errorf("%s=%.30q: got %v, want ErrInvalid and the text %q", name, value, err, name)
		}
	}
}

func TestEveryDefaultIsValidAndNeedsNoNewLevel(t *testing.T) {
	for _, setting := range ListSettings() {
		if setting.Default == "" {
			continue
		}
		s, err := Set{}.With(map[string]string{setting.Name: setting.Default})
		if err != nil || s.Declared.ListWarnings() != nil ||
			s.Declared.Level() != max(setting.level, storage.LevelDeclaredSettings) {
			t.Errorf("%s: %v, %q, level %d", setting.Name, err, s.Declared.ListWarnings(), s.Declared.Level())
		}
	}
}

func TestValuesThatDoNotApplyAreStoredWithAWarning(t *testing.T) {
	for name, value := range map[string]string{
		NameCompression: "banana", "segment.ms": "abc", "preallocate": "yes", "min.cleanable.dirty.ratio": "2",
		NameMaxCompactionLag: "1",
	} {
		s, err := Set{}.With(map[string]string{name: value})
		warnings := s.Declared.ListWarnings()
		if err != nil || s.Declared.Find(name) != value || len(warnings) != 1 || !strings.Contains(warnings[0], name) {
			t.Errorf("%s=%s: got %v, %q; want the value stored, with one warning that names it",
				name, value, err, warnings)
		}
	}
}

func TestMaximumCompactionLag(t *testing.T) {
	for value, want := range map[string]time.Duration{
		Inherit: 0, Unlimited: 0, "1": LeastMaxCompactionLag, "7200000": 2 * time.Hour,
	} {
		s, err := Set{}.With(map[string]string{NameMaxCompactionLag: value})
		if got := s.Declared.MaxCompactionLag(); err != nil || got != want {
			t.Errorf("%s: got %v, %v; want %v", value, got, err, want)
		}
		if isNew := s.Declared.Level() == storage.LevelKafka44Settings; isNew != (want > 0) {
			t.Errorf("%s needs level %d", value, s.Declared.Level())
		}
		if unmet := s.Declared.ListShortfalls(Guarantees{UploadDelay: time.Hour}); (len(unmet) > 0) != (value == "1") {
			t.Errorf("%s with a tiering delay: %v", value, unmet)
		}
	}
	_, err := Set{}.With(map[string]string{NameMaxCompactionLag: "5", NameCompactionLag: "6"})
	if !errors.Is(err, storage.ErrInvalid) {
		t.Errorf("a maximum below the minimum: %v", err)
	}
}
