package tiering

import (
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

// Keys are also unique, and foreign keys do not parse.
func TestKeysRoundTripAndSortByOffset(t *testing.T) {
	inv.Covers(t, "INV-T3")
	c := storage.ClusterID{7, 1}
	rapid.Check(t, func(rt *rapid.T) {
		draw := func() Name {
			return Name{
				Base:    storage.Offset(rapid.Uint64Range(0, uint64(storage.MaxOffset)).Draw(rt, "base")),
				Attempt: rapid.Uint32Min(1).Draw(rt, "attempt"),
				Segment: storage.SegmentID{
					Seq: rapid.Uint32().Draw(rt, "seq"),
					Range: storage.RangeID{Topic: storage.TopicUID{rapid.Byte().Draw(rt, "topic")},
						Timeline: storage.Timeline(rapid.Uint64().Draw(rt, "timeline")),
						Seq:      rapid.Uint32().Draw(rt, "range")},
				},
			}
		}
		a, b := draw(), draw()
		got, err := ParseKey(c, a.Key(c))
		if err != nil || got != a {
			rt.Fatalf("%+v reads back as %+v, %v", a, got, err)
		}
		if a != b && a.Key(c) == b.Key(c) {
			rt.Fatalf("%+v and %+v have one name", a, b)
		}
		b.Segment = a.Segment
		if a.Base != b.Base && (a.Base < b.Base) != (a.Key(c) < b.Key(c)) {
			rt.Fatalf("the names of offsets %d and %d are not in their order", a.Base, b.Base)
		}
		if _, err := ParseKey(storage.ClusterID{7, 2}, a.Key(c)); err == nil {
			rt.Fatal("read as another cluster's")
		}
		if !strings.HasPrefix(a.Key(c), TopicPrefix(c, a.Segment.Range.Topic)) {
			rt.Fatalf("%s is not under its topic", a.Key(c))
		}
	})
	good := Name{
		Segment: storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{1}}}, Base: 5, Attempt: 1,
	}.Key(c)
	for _, bad := range []string{
		"", OwnerKey(c), good + "x", strings.Replace(good, ".seg", "", 1), strings.Replace(good, "-1.seg", "-0.seg", 1),
		strings.Replace(good, "-1.seg", "-01.seg", 1), strings.Replace(good, "00005-", "5-", 1),
		strings.Replace(good, "/v1/", "/v1/../", 1),
	} {
		if n, err := ParseKey(c, bad); err == nil {
			t.Errorf("%q was read as %+v", bad, n)
		}
	}
	keys := []string{good, OwnerKey(c)}
	if !slices.ContainsFunc(keys, func(k string) bool { return strings.HasPrefix(k, SegmentPrefix(c)) }) {
		t.Error("no segment lies under the cluster")
	}
}
