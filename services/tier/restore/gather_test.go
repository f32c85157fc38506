package restore

import (
	"bytes"
	"context"
	"errors"
	"io"
	"testing"

	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// An object reads like its replica, also under another UID or with a corrupt header. A mismatched
// substitute header is rejected, and an outage is not corruption.
func TestOpenAs(t *testing.T) {
	id := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{7}}, Seq: 3}
	made := segmenttest.Build(t, id, 50, 4)
	known, raw, err := segment.ReadHeader(bytes.NewReader(made.File))
	if err != nil {
		t.Fatal(err)
	}
	other := known
	other.ID.Range.Topic = storage.TopicUID{8}
	renamed, err := other.Encode()
	if err != nil {
		t.Fatal(err)
	}
	longer := known
	longer.Topic += "x"
	size := int64(len(made.File))
	for what, c := range map[string]struct {
		rot   int64
		known segment.Header
		front []byte
	}{
		"whole": {-1, known, raw}, "another uid": {-1, other, renamed}, "rotten": {20, known, raw},
		"rotten, another uid": {20, other, renamed}, "does not fit": {20, longer, nil},
	} {
		s := memstore.New(memstore.Config{})
		if _, err := s.Put(t.Context(), "k", objectstore.ContentOf(made.File), objectstore.PutOptions{}); err != nil {
			t.Fatal(err)
		}
		if c.rot >= 0 {
			s.Damage("k", c.rot)
		}
		f, err := buckets.OpenAs(t.Context(), s, "k", size, c.known)
		if c.front == nil {
			if !errors.Is(err, storage.ErrCorrupt) {
				t.Errorf("%s: got %v, want ErrCorrupt", what, err)
			}
			continue
		}
		if err != nil {
			t.Errorf("%s: got %v, want no error", what, err)
			continue
		}
		got, err := io.ReadAll(io.NewSectionReader(f, 0, size))
		if want := append(bytes.Clone(c.front), made.File[len(raw):]...); err != nil || !bytes.Equal(got, want) {
			t.Errorf("%s: %d bytes, %v", what, len(got), err)
		}
		s.Inject(memstore.Fault{Kind: memstore.Internal500, Op: memstore.Get})
		if _, err := buckets.OpenAs(t.Context(), s, "k", size, c.known); err == nil ||
			errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("%s, and the store does not answer: %v", what, err)
		}
	}
}

func TestTruncatedObjectIsReadable(t *testing.T) {
	id := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{7}}, Seq: 3}
	made := segmenttest.Build(t, id, 50, 400)
	known, _, err := segment.ReadHeader(bytes.NewReader(made.File))
	if err != nil {
		t.Fatal(err)
	}
	size := int64(len(made.File))
	for _, left := range []int64{size - 1, made.Bytes, size / 2, 300} {
		s := memstore.New(memstore.Config{})
		if _, err := s.Put(t.Context(), "k", objectstore.ContentOf(made.File[:left]),
			objectstore.PutOptions{}); err != nil {
			t.Fatal(err)
		}
		f, err := buckets.OpenAs(t.Context(), s, "k", size, known)
		if err != nil {
			t.Errorf("%d of %d bytes: %v", left, size, err)
			continue
		}
		if got, err := io.ReadAll(io.NewSectionReader(f, 0, size)); err != nil || !bytes.Equal(got, made.File[:left]) {
			t.Errorf("%d of %d bytes: %d were read, %v", left, size, len(got), err)
		}
		if n, err := f.ReadAt(make([]byte, 10), left+5); n != 0 || !errors.Is(err, io.EOF) {
			t.Errorf("behind its end: %d, %v", n, err)
		}
	}
}

// This holds whether or not a manifest mentions the object.
func TestObjectWithTruncatedFooterIsRestored(t *testing.T) {
	id := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{7}}, Seq: 3}
	made := segmenttest.Build(t, id, 50, 4)
	size, cluster := int64(len(made.File)), storage.ClusterID{9}
	for left, found := range map[int64]bool{size: true, size - 1: true, made.Bytes: true, made.Bytes - 1: false} {
		s := memstore.New(memstore.Config{})
		key := tiering.Name{Segment: id, Base: 50, Attempt: 1}.Key(cluster)
		if _, err := s.Put(t.Context(), key, objectstore.ContentOf(made.File[:left]),
			objectstore.PutOptions{}); err != nil {
			t.Fatal(err)
		}
		seg := manifest.Segment{
			Seq: 3, Base: 50, End: made.End, Bytes: uint64(made.Bytes), Digest: made.Digest, Attempt: 1,
			Object: &manifest.Object{Attempt: 1, Bytes: uint64(size), Bucket: "here"},
		}
		m := &manifest.Topic{
			Cluster: cluster, UID: id.Range.Topic, Name: "t",
			Ranges: []manifest.Range{{ID: id.Range, NextSegment: 4, Segments: []manifest.Segment{seg}}},
		}
		in, err := Gather(t.Context(), Source{Bucket: s, URL: "here"}, m)
		if err != nil {
			t.Fatal(err)
		}
		if at := in.Locate(id.Range, &seg); (at == "here") != found {
			t.Errorf("%d of %d bytes: found at %q", left, size, at)
		}
		elsewhere := Source{
			Bucket: memstore.New(memstore.Config{}), URL: "new",
			Open: func(context.Context, string) (objectstore.Bucket, string, error) { return s, "old", nil },
		}
		if in, err = Gather(t.Context(), elsewhere, m); err != nil {
			t.Fatal(err)
		}
		if at := in.Locate(id.Range, &seg); (at == "old") != found {
			t.Errorf("%d of %d bytes, in another bucket: found at %q", left, size, at)
		}
		m.Ranges[0].Segments, m.Ranges[0].NextSegment = nil, 3
		in, err = Gather(t.Context(), Source{Bucket: s, URL: "here"}, m)
		if err != nil {
			t.Fatal(err)
		}
		if named := left-made.Bytes >= 40; named != (len(in.Unlisted) == 1) ||
			(named && (in.Unlisted[0].Size != size || in.Unlisted[0].Digest != made.Digest)) {
			t.Errorf("%d of %d bytes, in no manifest: %+v", left, size, in.Unlisted)
		}
	}
}
