// Package ledger has the rules of a topic's table: what its state says, which rows an erasure
// removes, and which files and snapshots maintenance may replace or delete. It does no I/O, and
// reads no clock. ../FORMAT.md describes the protocol.
package ledger

import (
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/storage"
)

const (
	// Property is the table property that holds the State. Unlike the summary of a snapshot, it
	// survives the maintenance of other engines.
	Property = "malachi.state"
	// Version is the format of the state, and of the files that it names. Each commit stores it,
	// and a state of an earlier version means the same in this one.
	Version = 2
	// maxListedGaps is how many of the latest gaps a state describes.
	maxListedGaps = 20
)

// ErrUnfit means that the writer must leave a table alone. It is a storage.ErrConflict.
var ErrUnfit = fmt.Errorf("%w", storage.ErrConflict)

// State is what a table knows of its topic. Each commit stores it together with a new snapshot.
type State struct {
	Version int    `json:"version"`
	Topic   string `json:"topic"`
	// Commit is the sequence number of that snapshot, or 0 in a new table.
	Commit int64 `json:"commit"`
	// Run identifies the process that has last moved the cursor.
	Run string `json:"run,omitempty"`
	// Cursor is the position after the table's records, or "" for the start of the topic.
	Cursor string `json:"cursor,omitempty"`
	// Rows counts all rows that were ever added, and so is the `_sequence` of the next.
	Rows int64 `json:"rows"`
	// LargestRow and LargestKey are in bytes. They say how many rows or keys fit into memory.
	LargestRow int `json:"largest_row,omitempty"`
	LargestKey int `json:"largest_key,omitempty"`
	Layout

	GapCount int64 `json:"gap_count,omitempty"`
	Gaps     []Gap `json:"gaps,omitempty"`
	// UncheckedSince is the time of the first gap that may have hidden an erase marker.
	UncheckedSince time.Time `json:"unchecked_since,omitzero"`

	Erasures Pending `json:"erasures,omitzero"`
}

// Gap describes records that the topic no longer had.
type Gap struct {
	// Kind is "trimmed", "lost", "damaged", "compacted" for missed tombstones, or LostErasures.
	Kind    string `json:"kind"`
	Range   string `json:"range,omitempty"`
	Offsets int64  `json:"offsets"` // -1 if unknown
	// Before is the `_sequence` of the row that follows the gap.
	Before int64     `json:"before"`
	Time   time.Time `json:"time"`
}

// New returns the state of a new table.
func New(topic string) State { return State{Version: Version, Topic: topic} }

// Parse returns the state of a topic's table from the value of Property. Errors: ErrUnfit,
// storage.ErrNewerFormat.
func Parse(property, topic string) (s State, _ error) {
	switch err := json.Unmarshal([]byte(property), &s); {
	case property == "":
		return s, fmt.Errorf("the table exists, and malachi-iceberg did not create it: "+
			"choose another destination: %w", ErrUnfit)
	case s.Version > Version:
		return s, fmt.Errorf("the table's state has version %d: upgrade malachi-iceberg: %w",
			s.Version, storage.ErrNewerFormat)
	case err != nil || s.Version < 1 || min(s.Commit, s.Rows, s.Erasures.Done, s.Erasures.CountListed()) < 0:
		return s, fmt.Errorf("the table's property %s is damaged: set it to its last value: %w", Property, ErrUnfit)
	case s.Topic != topic:
		return s, fmt.Errorf("the table belongs to topic %q, whose name gives the same table name: "+
			"sync one of the topics to another destination: %w", s.Topic, ErrUnfit)
	}
	return s, nil
}

// Encode returns the value of Property.
func (s *State) Encode() (string, error) {
	text, err := json.Marshal(s)
	return string(text), err
}

// AddGap records a gap after the rows so far.
func (s *State) AddGap(g Gap) {
	g.Before = s.Rows
	s.GapCount++
	s.Gaps = slices.Concat(s.Gaps[max(0, len(s.Gaps)+1-maxListedGaps):], []Gap{g})
	if s.Rows > 0 && s.UncheckedSince.IsZero() { // a marker erases only earlier rows
		s.UncheckedSince = g.Time
	}
}

// FindOldestErasure returns since when the table may hold rows that must be erased, or the zero
// time. The normal wait for a catalog's expiry does not count, so the time can be in the future.
func (s *State) FindOldestErasure() time.Time {
	times := []time.Time{s.UncheckedSince, s.Erasures.Since}
	for _, purge := range s.Erasures.Purges {
		if purge.AwaitsCatalog {
			purge.Since = purge.Since.Add(CatalogExpiryTime)
		}
		times = append(times, purge.Since)
	}
	times = slices.DeleteFunc(times, time.Time.IsZero)
	if len(times) == 0 {
		return time.Time{}
	}
	return slices.MinFunc(times, time.Time.Compare)
}

// FindGroupCursor returns the position of the table's consumer group. The topic keeps the markers
// after that position, from which a deleted list of erasures is restored (INV-I2).
func (s *State) FindGroupCursor() string {
	if s.Erasures.Origin != nil {
		return *s.Erasures.Origin
	}
	return s.Cursor
}

// CheckHistory refuses a table that was rolled back, because a rollback keeps the properties: the
// cursor would be past rows that the table has lost (INV-I1). ancestry has the sequence numbers of
// the current snapshot and its ancestors, newest first.
func (s *State) CheckHistory(ancestry []int64) error {
	// Other engines can add snapshots after the last commit, and then expire it.
	i := slices.IndexFunc(ancestry, func(sequence int64) bool { return sequence <= s.Commit })
	if s.Commit == 0 || (len(ancestry) > 0 && (i < 0 || ancestry[i] == s.Commit)) {
		return nil
	}
	return fmt.Errorf("the table was rolled back, so it lacks records that were committed: make the snapshot with "+
		"the sequence number %d current again, or drop the table to rebuild it: %w", s.Commit, ErrUnfit)
}
