package sweep

import (
	"fmt"
	"testing"
	"time"

	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// The deleted topic sorts last, but its objects go in the first sweep.
func TestBudgetedSweepResumesAndPrefersDeletedTopics(t *testing.T) {
	cluster, live, deleted := storage.ClusterID{1}, storage.TopicUID{1}, storage.TopicUID{2}
	b := memstore.New(memstore.Config{})
	for _, uid := range []storage.TopicUID{live, deleted} {
		for seq := range uint32(25) {
			n := tiering.Name{Segment: storage.SegmentID{Range: storage.RangeID{Topic: uid}, Seq: seq}, Attempt: 1}
			if _, err := b.Put(
				t.Context(),
				n.Key(cluster),
				objectstore.ContentOf([]byte("x")),
				objectstore.PutOptions{},
			); err != nil {
				t.Fatal(err)
			}
		}
	}
	if err := manifest.Write(t.Context(), b, &manifest.Topic{
		Cluster: cluster, UID: deleted, Name: "t", MetaVersion: 1, State: manifest.TopicDeleting, InitialRanges: 1,
		Ranges: []manifest.Range{{ID: storage.RangeID{Topic: deleted}, State: manifest.RangeActive}},
	}); err != nil {
		t.Fatal(err)
	}
	classify := func(uid storage.TopicUID) verdict {
		if uid == deleted {
			return verdict{DeleteReason: "deleted"}
		}
		return verdict{Live: true}
	}
	o := options{
		Cluster: cluster, ClassifyTopic: classify, Now: time.Now().Add(time.Hour),
		Classify: func(n tiering.Name) verdict { return classify(n.Segment.Range.Topic) },
		Resume:   &cursors{segments: cursor{limit: 10}},
	}
	got := ""
	for range 4 {
		r, err := sweepBucket(t.Context(), b, o)
		if err != nil {
			t.Fatal(err)
		}
		got += fmt.Sprintf("%d/%d ", r.Live.Count, r.Removed.Count)
	}
	if want := "10/26 10/0 5/0 10/0 "; got != want {
		t.Errorf("live/removed by sweep: %s, want %s", got, want)
	}
}
