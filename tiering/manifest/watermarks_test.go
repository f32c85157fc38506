package manifest

import (
	"errors"
	"reflect"
	"slices"
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/cloudshape"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/watermark"
)

func newSampleWatermark() *watermark.Watermark {
	id := storage.RangeID{Topic: storage.TopicUID{1}, Timeline: 2, Seq: 3}
	return &watermark.Watermark{Time: 7, Topics: []watermark.Topic{
		{UID: id.Topic, Name: "t", Groups: []byte("g"), Ranges: []watermark.Range{{ID: id, End: 5, Floor: 4}}},
		{UID: storage.TopicUID{2}, Transactions: 1, Elsewhere: true, Pending: true},
	}}
}

func TestWatermarksAreListedNewestFirstAcrossShortPages(t *testing.T) {
	b, c, w := memstore.New(memstore.Config{}), storage.ClusterID{1}, newSampleWatermark()
	var want []WatermarkRef
	for at := storage.Time(20); at > 0; at-- {
		ref := WatermarkRef{c, at, at - 1}
		want = append(want, ref)
		if err := WriteWatermark(t.Context(), b, c, ref.Key(), w); err != nil {
			t.Fatal(err)
		}
	}
	listed := 0
	for seed := range uint64(10) {
		got, err := ListWatermarks(t.Context(), cloudshape.Wrap(b, 1000, seed), c, 15)
		if err != nil {
			continue // it was throttled
		}
		listed++
		if !slices.Equal(got, want[:15]) {
			t.Fatalf("listed %v", got)
		}
	}
	if got, _, err := ReadWatermark(t.Context(), b, c, want[0].Key()); listed == 0 || !reflect.DeepEqual(got, w) {
		t.Errorf("read %v, %v after %d listings", got, err, listed)
	}
	if _, _, err := ReadWatermark(t.Context(), b, storage.ClusterID{2}, want[0].Key()); !errors.Is(err,
		storage.ErrCorrupt) {
		t.Errorf("the watermark of another cluster: %v", err)
	}
}

func FuzzDecodeWatermark(f *testing.F) {
	c := storage.ClusterID{1}
	file, err := encodeWatermark(c, newSampleWatermark())
	if err != nil {
		f.Fatal(err)
	}
	f.Add(file[headBytes : len(file)-4])
	f.Fuzz(func(t *testing.T, body []byte) {
		file := finishFile(slices.Concat(make([]byte, headBytes), body), formatVersion, kindWatermark)
		if w, err := decodeWatermark(c, file); err == nil && !slices.IsSortedFunc(w.Topics, watermark.CompareTopics) {
			t.Errorf("accepted %v", w)
		}
	})
}
