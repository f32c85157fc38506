package fetch

import (
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
)

// rangeLabels adds what only the metadata knows to the records and batches of a range.
type rangeLabels struct {
	// The partition of the range and its base offset there are nil in an elastic topic.
	partition *int32
	base      *int64

	id         storage.RangeID
	compaction *compaction.Topic // nil in the zero value
}

func labelsOf(t *metadata.Topic, r *metadata.Range) rangeLabels {
	l := rangeLabels{partition: t.PartitionOf(r), id: r.ID, compaction: &t.Compaction}
	if l.partition != nil {
		l.base = new(r.Partition.Base)
	}
	return l
}

// labelRecord adds the ID, the partition and the Kafka offset of a match to its record, and says
// whether it is an erase marker.
func (l rangeLabels) labelRecord(r *v1.FetchedRecord, m *filter.Match) {
	r.Id, r.EraseMarker = m.ID, m.Record.Erase
	if m.Record.MayBeMarker() {
		r.EraseMarker = batch.IsMarkerID(m.ID) || len(l.listMarkers(m.Offset, m.Offset+1)) > 0
	}
	if l.partition != nil {
		r.Partition, r.Offset = l.partition, new(*l.base+int64(m.Offset))
	}
}

// newBatch returns a batch with a stored header, or with nil one that cannot hold a tombstone.
func (l rangeLabels) newBatch(data []byte, h *batch.Header, skip uint32) *v1.RawBatch {
	b := &v1.RawBatch{Data: data, SkipRecords: int32(skip), Partition: l.partition, KafkaBaseOffset: l.base}
	// A marker is alone in its batch, until compaction rewrites it.
	if h != nil && h.Version > 1 && (h.Records == 1 || h.Kind == batch.KindSparse) {
		for _, o := range l.listMarkers(h.Base, h.End().Next()) {
			b.EraseMarkers = append(b.EraseMarkers, uint64(o))
		}
	}
	return b
}

// listMarkers is needed for the markers with headers that versions before 0.8.0 have stored.
func (l rangeLabels) listMarkers(from, to storage.Offset) []storage.Offset {
	if l.compaction == nil {
		return nil
	}
	return l.compaction.ListMarkers(l.id, from, to)
}
