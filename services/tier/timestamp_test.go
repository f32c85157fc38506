package tier_test

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// The segments have both format versions, and most are folded.
func TestSearchByTimestampReadsFewObjectsOfALongHistory(t *testing.T) {
	FoldingBubble(t, func(t *testing.T, w *World) {
		const segments, maxGets = 300, 16 + 5 + 1 // footers, their pages, and the data
		topic, rng := w.CreateTopic("orders", 1), rand.New(rand.NewPCG(1, 2))
		var times []storage.Time
		for i := range segments {
			a, b := storage.Time(10*i+rng.IntN(500)), storage.Time(rng.IntN(10*i+500))
			w.SealBatches(topic, 0, w.BuildBatch(batch.Options{}, batch.Record{Time: a}, batch.Record{Time: b}))
			times = append(times, a, b)
		}
		w.StartAll()
		w.Await("folded", func() bool { return w.CountFolded(topic) > segments-8 && w.Tiered() })
		search := func(s *fetch.Service, least storage.Time) (gets int) {
			now, before := w.Topic(topic.UID), w.Store.Calls(memstore.Get)
			r := now.Ranges()[0]
			got, err := s.SearchRange(t.Context(), admission.Internal(), now, r, fetch.TimeQuery{Least: least})
			want := int(r.FirstVisible())
			want += slices.IndexFunc(append(times[want:], least), func(at storage.Time) bool { return at >= least })
			if err != nil || int(got.Passed.End) != want || got.Found != (want < len(times)) {
				t.Fatalf("timestamp %d: got %+v, want offset %d: %v", least, got, want, err)
			}
			return w.Store.Calls(memstore.Get) - before
		}
		s := w.Restart().Fetcher()
		t.Logf("%d GETs without marks", search(s, 10*segments))
		for {
			now := w.Topic(topic.UID)
			cmd, err := s.PlanTimeMarks(t.Context(), now, now.Ranges()[0])
			if err != nil {
				t.Fatal(err)
			}
			if cmd == nil {
				break
			}
			late := *cmd
			late.From++
			if res, _ := w.Apply(&late); res.Outcome == metadata.OutcomeOK {
				t.Fatal("marks were accepted after a hole")
			}
			w.MustApply(cmd)
		}
		for least := storage.Time(0); least < 10*segments+700; least += 190 {
			s = w.Restart().Fetcher()
			Pass(0)
			if gets := search(s, least); gets > maxGets {
				t.Errorf("timestamp %d takes %d GETs", least, gets)
			}
		}
		for i := range storage.Offset(200) { // with the results of earlier searches
			w.MustApply(&metadata.TrimRange{TopicName: topic.Name, Range: topic.Ranges()[0].ID, Before: i})
			search(s, times[rng.IntN(len(times))]+storage.Time(rng.IntN(2)))
		}
		loaded, err := w.View().Rebuild(0).Finish()
		if err != nil {
			t.Fatal(err)
		}
		was, got := w.Topic(topic.UID).Ranges()[0], loaded.TopicByUID(topic.UID).Ranges()[0]
		if got.Trimmed != was.Trimmed || !slices.Equal(got.Times, was.Times) {
			t.Errorf("a snapshot has the trim %d and the marks %v", got.Trimmed, got.Times)
		}
	})
}
