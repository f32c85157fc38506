package manifest

import (
	"bytes"
	"errors"
	"reflect"
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/page"
)

func foldedTopic() *Topic {
	uid := storage.TopicUID{2}
	folded := &Folded{
		Span: page.Span{
			Page: page.Ref{First: 0, Last: 63, Hash: [32]byte{1, 2, 3}}, Last: 63, Entries: 60, Segments: 59,
			ObjectBytes: 9000, FirstSeal: 100, Shift: 7,
		},
		Bucket: "s3://bucket", Origin: Origin{Cluster: storage.ClusterID{3}, Topic: storage.TopicUID{4}},
	}
	return &Topic{
		Cluster: storage.ClusterID{1}, UID: uid, Name: "orders", MetaVersion: 9, State: TopicActive, InitialRanges: 1,
		Ranges: []Range{{
			ID: storage.RangeID{Topic: uid}, State: RangeActive, Start: 40, SealedEnd: 640, NextSegment: 65,
			Segments: []Segment{
				{Seq: 4, State: SegmentFolded, Base: 40, End: 640, Bytes: 8000, SealTime: 900, Folded: folded},
				{Seq: 64, State: SegmentOpen, Base: 640, End: 640},
			},
		}},
	}
}

func TestFoldedEntriesUseVersion2(t *testing.T) {
	file := frozen(t, "topic-v2", foldedTopic())
	if got, err := DecodeTopic(file); err != nil || !reflect.DeepEqual(got, foldedTopic()) {
		t.Fatalf("decoded %+v, %v", got, err)
	}
	if !bytes.Equal(encode(t, foldedTopic()), file) || file[8] != 2 {
		t.Error("the encoding differs from the fixture")
	}
	plain := encode(t, sampleTopic())
	for _, bad := range [][]byte{resealed(1, file[headBytes:len(file)-4]), resealed(2, plain[headBytes:len(plain)-4])} {
		if _, err := DecodeTopic(bad); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("version %d with the other content: %v", bad[8], err)
		}
	}
}

func TestFoldedEntryMustNotOverlapTheNextSegment(t *testing.T) {
	m := foldedTopic()
	m.Ranges[0].Segments[1].Seq = 63
	if err := m.Check(); !errors.Is(err, storage.ErrInvalid) {
		t.Fatal(err)
	}
}
