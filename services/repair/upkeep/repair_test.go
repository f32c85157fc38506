package upkeep

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// hungBucket repairs only segments that have no object.
type hungBucket struct {
	Copies
	tried []uint32
}

func (h *hungBucket) Heal(ctx context.Context, seg *metadata.Segment) error {
	h.tried = append(h.tried, seg.ID.Seq)
	if seg.Object != nil {
		<-ctx.Done()
	}
	return ctx.Err()
}

func TestSegmentsWithoutAnObjectAreRepairedFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		copies := &hungBucket{}
		u := New(Deps{Copies: copies, Logger: slog.New(slog.DiscardHandler)})
		var repairs []repair
		for seq, object := range []*metadata.Object{{}, {}, {}, nil} {
			seg := &metadata.Segment{ID: storage.SegmentID{Seq: uint32(seq)}, Object: object}
			repairs = append(repairs, repair{topic: &metadata.Topic{}, seg: seg})
		}
		noUrgent := func() []storage.SegmentID { return nil }
		if !u.runRepairs(t.Context(), repairs, noUrgent) || len(copies.tried) != 2 || copies.tried[0] != 3 {
			t.Errorf("tried %v, want segment 3 and then one other", copies.tried)
		}
		if left := u.suspects.takeAll(); len(left) != 3 {
			t.Errorf("left for the next round: %v", left)
		}
	})
}
