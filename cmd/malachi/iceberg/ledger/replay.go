package ledger

import (
	"crypto/sha256"
)

// maxSuccessors is how many of the records after a marker are looked for in the table. One is
// enough, unless another engine has deleted its row.
const maxSuccessors = 64

// Replay finds the places of erase markers among the rows, when the topic is read a second time.
// Ranges are read in no fixed order, so that read cannot count the rows, and append times depend on
// the brokers' clocks. A key's records keep their order, however, so a marker precedes the row of
// its key's next record (INV-I2).
type Replay struct {
	markers  []*replayedMarker
	byDigest map[[sha256.Size]byte][]*replayedMarker
}

type replayedMarker struct {
	Erasure
	// successors has the IDs of the key's next records.
	successors []string
}

// AddMarker takes an erasure that lacks Before and Requested.
func (r *Replay) AddMarker(e Erasure) {
	// The records since the key's last marker are erased too, and their rows can be gone already.
	digest := [sha256.Size]byte(e.Digest)
	for _, earlier := range r.byDigest[digest] {
		if earlier.isOrderedWith(toRowPartition(e.Partition)) {
			earlier.successors = nil
		}
	}
	if r.byDigest == nil {
		r.byDigest = map[[sha256.Size]byte][]*replayedMarker{}
	}
	m := &replayedMarker{Erasure: e}
	r.markers = append(r.markers, m)
	r.byDigest[digest] = append(r.byDigest[digest], m)
}

// AddRecord takes a record that is not a marker. partition is nil outside Kafka partitions.
func (r *Replay) AddRecord(id string, key []byte, partition *int64) {
	if key == nil {
		return
	}
	for _, m := range r.byDigest[sha256.Sum256(key)] {
		if m.isOrderedWith(toRowPartition(partition)) && len(m.successors) < maxSuccessors {
			m.successors = append(m.successors, id)
		}
	}
}

func toRowPartition(partition *int64) int64 {
	if partition == nil {
		return -1
	}
	return *partition
}

// ListSuccessors returns the IDs of the records whose rows PlaceMarkers needs.
func (r *Replay) ListSuccessors() map[string]bool {
	ids := map[string]bool{}
	for _, m := range r.markers {
		for _, id := range m.successors {
			ids[id] = true
		}
	}
	return ids
}

// PlaceMarkers returns the markers in the order of the read. sequences has the `_sequence` of the
// successors that the table has, and rows is State.Rows.
func (r *Replay) PlaceMarkers(sequences map[string]int64, rows int64) (markers []Erasure) {
	for _, m := range r.markers {
		e := m.Erasure
		e.Before = rows
		for _, id := range m.successors {
			if sequence, hasRow := sequences[id]; hasRow {
				e.Before = min(e.Before, sequence)
			}
		}
		markers = append(markers, e)
	}
	return markers
}
