package mirror

import (
	"fmt"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/storage"
)

// Acceptance is what an operator has allowed one partition to miss. It covers only the past, so a
// later gap stops the partition again. The zero value allows nothing.
//
// It is stored in the checkpoint of ReportGroup, where no report of a running copier replaces it.
type Acceptance struct {
	// Start is the offset before which records may be missing.
	Start int64
	// LagTime is when a lag was accepted. Tombstones from before then may be missing.
	LagTime storage.Time
}

// FindAcceptance returns that of a partition from a topic's ReportGroup, which may be nil.
func FindAcceptance(g *group.Group, partition int32) Acceptance {
	if g == nil || !g.Copied {
		return Acceptance{}
	}
	stored := g.Checkpoint.Find(partition)
	return Acceptance{Start: max(stored.Next, 0), LagTime: parseMillis(stored.Metadata)}
}

// ToOffset returns the stored form of a.
func (a Acceptance) ToOffset(partition int32) group.Offset {
	return group.Offset{Partition: partition, Next: a.Start, Metadata: fmt.Sprint(int64(a.LagTime / nanosPerMilli))}
}

// IsGap reports whether an Acceptance can end a stop.
func IsGap(stop v1.MirrorReport_Stop) bool {
	return stop == v1.MirrorReport_GAP || stop == v1.MirrorReport_TOMBSTONES_MISSED
}

// Extend adds the stop of a report that the operator has seen, as far as the current report shows
// it too.
func (a Acceptance) Extend(seen, current Report, now storage.Time) Acceptance {
	switch {
	case seen.Stop != current.Stop:
	case seen.Stop == v1.MirrorReport_GAP:
		a.Start = max(a.Start, min(seen.StopOffset, current.StopOffset))
	case seen.Stop == v1.MirrorReport_TOMBSTONES_MISSED:
		a.LagTime = now
	}
	return a
}
