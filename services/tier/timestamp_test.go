package tier_test

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/api/admission"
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
		// The uploads finish in any order. A fold before the last one would leave pages part full.
		w.Fold.After = 5 * time.Minute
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

// sealNow seals a record with the current time as its timestamp, and lets a minute pass.
func sealNow(w *World, topic *metadata.Topic) storage.Time {
	now := storage.Time(time.Now().UnixNano())
	w.SealBatches(topic, 0, w.BuildBatch(batch.Options{}, batch.Record{Time: now}))
	Pass(time.Minute)
	return now
}

// markTimes does one step of the job that indexes timestamps, and returns the range's marks.
func markTimes(w *World, topic *metadata.Topic) int {
	now := w.Topic(topic.UID)
	cmd, err := w.Brokers[BrokerA].Fetcher().PlanTimeMarks(w.T.Context(), now, now.Ranges()[0])
	if err != nil {
		w.T.Fatal(err)
	}
	if cmd != nil {
		w.MustApply(cmd)
	}
	return len(w.Topic(topic.UID).Ranges()[0].Times)
}

// searchAfterRestart returns an offset, or -1 if the search fails.
func searchAfterRestart(w *World, topic *metadata.Topic, least storage.Time) int {
	s, now := w.Restart().Fetcher(), w.Topic(topic.UID)
	got, err := s.SearchRange(w.T.Context(), admission.Internal(), now, now.Ranges()[0], fetch.TimeQuery{Least: least})
	if err != nil {
		w.T.Log(err)
		return -1
	}
	return int(got.Passed.End)
}

func TestSearchForALocalRecordNeedsNoBucket(t *testing.T) {
	FoldingBubble(t, func(t *testing.T, w *World) {
		topic := w.CreateTopic("orders", 1)
		w.StartAll()
		old := sealNow(w, topic)
		sealNow(w, topic)
		sealNow(w, topic)
		w.Await("folded", func() bool { return w.CountFolded(topic) == 2 && w.Tiered() })
		w.Do(func() { w.Policy.Delay = 24 * time.Hour })
		recent := sealNow(w, topic)
		markTimes(w, topic)
		w.Store.Inject(memstore.Fault{Kind: memstore.Denied403})
		if a, b := searchAfterRestart(w, topic, recent), searchAfterRestart(w, topic, old); a != 3 || b != -1 {
			t.Errorf("got offset %d for a recent time, and %d for an old one", a, b)
		}
	})
}

func TestFoldedSegmentsShareTheirMarks(t *testing.T) {
	FoldingBubble(t, func(t *testing.T, w *World) {
		// Each fold leaves a mark, so shorter runs would depend on the order of the evictions.
		w.Fold.Segments, w.Fold.PageEntries = 32, 64
		topic := w.CreateTopic("orders", 1)
		var times []storage.Time
		for range 33 {
			times = append(times, sealNow(w, topic))
		}
		w.StartAll()
		markTimes(w, topic)
		before := markTimes(w, topic)
		w.Await("folded", func() bool { return w.CountFolded(topic) == 32 })
		if after := markTimes(w, topic); before != 32 || after > 3 || searchAfterRestart(w, topic, times[20]) != 20 {
			t.Errorf("%d marks have become %d, or the search is wrong", before, after)
		}
	})
}

func TestSearchWithoutMarksReadsFootersConcurrently(t *testing.T) {
	FoldingBubble(t, func(t *testing.T, w *World) {
		const segments, latency = 48, 50 * time.Millisecond
		w.Store = memstore.New(memstore.Config{Latency: latency})
		w.Fold.Segments = 100
		topic := w.CreateTopic("orders", 1)
		var last storage.Time
		for range segments {
			last = sealNow(w, topic)
		}
		w.StartAll()
		w.Await("evicted", func() bool { return w.Evicted(topic) })
		began := time.Now()
		got := searchAfterRestart(w, topic, last)
		if rounds := int(time.Since(began) / latency); got != segments-1 || rounds > segments/3 {
			t.Errorf("got offset %d after %d round trips", got, rounds)
		}
	})
}

func TestSearchPassesAnOldObjectThatIsMissing(t *testing.T) {
	searchPastLostObject(t, func(w *World, key string) { DeleteKeysWith(w.T, w.Store, key) })
}

func TestSearchPassesAnOldObjectThatIsCorrupt(t *testing.T) {
	searchPastLostObject(t, func(w *World, key string) {
		for at := range len(w.Object(key)) {
			w.Store.Damage(key, int64(at))
		}
	})
}

func searchPastLostObject(t *testing.T, lose func(w *World, key string)) {
	FoldingBubble(t, func(t *testing.T, w *World) {
		w.Fold.Segments = 100
		topic := w.CreateTopic("orders", 1)
		w.StartAll()
		old, recent := sealNow(w, topic), sealNow(w, topic)
		w.Await("evicted", func() bool { return w.Evicted(topic) })
		first := w.Brokers[BrokerA].LiveSegments(w.Topic(topic.UID))[0]
		lose(w, w.KeyOf(first))
		for range 2 {
			if a, b := searchAfterRestart(w, topic, recent), searchAfterRestart(w, topic, old); a != 1 || b != -1 {
				t.Errorf("got offset %d for a recent time, and %d for the time of the lost object", a, b)
			}
			if markTimes(w, topic) == 0 {
				t.Error("the index stops at the lost object")
			}
		}
	})
}
