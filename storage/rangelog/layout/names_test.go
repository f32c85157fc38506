package layout

import (
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

func TestSegmentFileNamesAreNumeric(t *testing.T) {
	inv.Covers(t, "INV-R9")
	known := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{1, 2, 3}, Seq: 7}}
	for _, id := range []storage.SegmentID{known, {Range: known.Range, Seq: 1<<32 - 1}, {}} {
		if got, ok := parseSegmentPath(FileName(id)); !ok || got != id {
			t.Errorf("%s: got %v, %v; want %v", FileName(id), got, ok, id)
		}
	}
	for _, name := range []string{
		"segments/../../etc/0000000000.seg", "segments/0000000000.seg", "0000000000.seg", "segments/x/y/0000000000.seg",
		FileName(known) + "x", "segments/" + known.Range.String() + "/0.seg",
		"segments/" + known.Range.String() + "/00000000001.seg",
		"segments/" + known.Range.String() + "/-000000001.seg",
		"segments/" + known.Range.String() + "/../0000000000.seg", "",
	} {
		if id, ok := parseSegmentPath(name); ok && FileName(id) != name {
			t.Errorf("%q is taken for %s", name, id)
		}
	}
}
