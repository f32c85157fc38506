package tiering

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/storage"
)

func TestBusyPartitionDoesNotDisplaceAQuietOne(t *testing.T) {
	to := func(r uint32, at storage.Offset) Action { return Action{Kind: Advance, Range: rangeID(r), Start: at} }
	later := func(_ int, s *Segment) { s.SealTime += 10 * hour }
	in := one(Policy{RetentionBytes: Max(uint64(500))}, 20*hour, sealed(2, nil))
	in.Ranges = append(in.Ranges, Range{ID: rangeID(1), Partition: 1, Segments: sealed(6, later)})
	check(t, "a limit of the topic", in, to(0, 20), to(1, 10))
	in.PartitionBytes = 200
	check(t, "a limit of each partition", in, to(1, 30))

	small := func(_ int, s *Segment) { s.SealTime, s.Bytes = 5*hour, 10 }
	in.Ranges = append(in.Ranges, Range{ID: rangeID(2), Segments: sealed(1, small)})
	check(t, "no hole behind a segment that stays", in, to(1, 40))
	in.Policy.RetentionAge = Max(19 * time.Hour)
	check(t, "the age still applies", in, to(0, 10), to(1, 30))
}

func TestFullPartitionNeedsNoPage(t *testing.T) {
	folded := func(_ int, s *Segment) { s.Folded = Folded{Segments: 10, NewestSeal: s.SealTime} }
	for floor, want := range map[uint64]bool{191: false, 190: true} {
		in, read := one(Policy{RetentionBytes: Max(floor)}, 20*hour, sealed(2, folded)), false
		in.PartitionBytes = floor
		in.ReadPage = func(storage.SegmentID) []Segment { read = true; return nil }
		NewPlan(in)
		if read != want {
			t.Errorf("with a floor of %d bytes, a page was read: %v", floor, read)
		}
	}
}
