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
	for _, name := range ListNames() {
		want[name] = Inherit
	}
	if s, err = s.With(want); err != nil || !s.IsZero() {
		t.Errorf("%+v remains: %v", s, err)
	}
}

func TestInvalidDeclarationsAreRefused(t *testing.T) {
	for name, value := range map[string]string{
		"segment.mss": "1", "segment.ms": "1\nmin.compaction.lag.ms=5", "flush.ms": strings.Repeat("1", maxDeclaredBytes),
		NameCompactionLag: "-1", NameInSync: "0", NameTombstones: "1d", NameTimestampType: "logappendtime",
		"max.compaction.lag.ms": "1000",
	} {
		if _, err := (Set{}).With(map[string]string{name: value}); !errors.Is(err, storage.ErrInvalid) ||
			!strings.Contains(err.Error(), name) {
			t.Errorf("%s=%.30q: %v", name, value, err)
		}
	}
}
