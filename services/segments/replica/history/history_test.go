package history

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/tiering/page"
)

const sealed = storage.Time(1_700_000_000 * time.Second)

// withoutBucket returns a history that cannot read any segment.
func withoutBucket() *History {
	return New(Config{TableIntervalBytes: 1 << 20, ProducerExpiry: time.Minute}, Deps{
		Logger: slog.New(slog.DiscardHandler),
		ReadSealed: func(
			context.Context, *metadata.Segment, storage.Offset, int, func(int) []byte,
		) ([]reader.Batch, storage.End, error) {
			return nil, 0, storage.ErrUnavailable
		},
	})
}

func TestOnlyUnexpiredProducersWaitForTheBucket(t *testing.T) {
	evicted := &metadata.Segment{
		State: metadata.SegmentSealed, End: 1, DataBytes: 1, CreateTime: sealed, SealTime: sealed,
	}
	for age, want := range map[time.Duration]error{time.Second: storage.ErrUnavailable, 2 * time.Minute: nil} {
		_, err := withoutBucket().loadLastTable(t.Context(), &metadata.Topic{}, []*metadata.Segment{evicted}, 1, sealed+storage.Time(age))
		if !errors.Is(err, want) {
			t.Errorf("sealed %v ago: %v, want %v", age, err, want)
		}
	}
}

// The newest segment is never folded, but an operator can declare it lost.
func TestProducerTableIsReadFromAFoldedSegment(t *testing.T) {
	p := &page.Page{Entries: []page.Entry{{
		Attempt: 1, End: 1, DataBytes: 1, ObjectBytes: 2, CreateTime: sealed, SealTime: sealed,
	}}}
	h := withoutBucket()
	h.deps.ReadFolded = func(_ context.Context, folded *metadata.Segment) (metadata.Page, error) {
		content, _ := folded.WithPage(p)
		return content, nil
	}
	entries := []*metadata.Segment{
		metadata.NewFolded(storage.RangeID{}, page.Ref{}, 0, &metadata.Location{}, p.Entries),
	}
	_, failure := h.loadLastTable(t.Context(), &metadata.Topic{}, entries, 1, sealed)
	if !errors.Is(failure, storage.ErrUnavailable) {
		t.Errorf("the table was not read from the segment's object: %v", failure)
	}
}
