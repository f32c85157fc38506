package root

import (
	"bytes"
	"testing"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

func TestOnlyNewClustersMergeAndSplitForConsumersByDefault(t *testing.T) {
	for _, level := range []storage.Level{storage.LevelDemand - 1, storage.LevelDemand} {
		m, bootstrap := New(storage.CurrentLevel), founding(1)
		bootstrap.Level = level
		want(t, m, bootstrap, OutcomeOK)
		registration := register(1, 1, 1)
		registration.AdvertisedLevel = storage.CurrentLevel
		want(t, m, registration, OutcomeOK)
		want(t, m, &SetLevel{Expect: level, To: storage.CurrentLevel}, OutcomeOK)
		restored := New(storage.CurrentLevel)
		if err := restored.Restore(bytes.NewReader(snapshot(t, m))); err != nil {
			t.Fatal(err)
		}
		var mergeAfter tiering.Limit[time.Duration]
		if level == storage.LevelDemand {
			mergeAfter = tiering.Max(24 * time.Hour)
		}
		for _, st := range []*State{m.State(), restored.State()} {
			p, _ := st.NamedPolicy(DefaultPolicy)
			if p.MergeAfter != mergeAfter || p.SplitForConsumers != mergeAfter.On {
				t.Errorf("created at level %d: got %v and %v, want %v and %v",
					level, p.MergeAfter, p.SplitForConsumers, mergeAfter, mergeAfter.On)
			}
			if p.Settings.MergeAfter != nil || p.Settings.SplitForConsumers != nil {
				t.Errorf("created at level %d: got explicit settings, which Terraform would remove", level)
			}
		}
	}
}
