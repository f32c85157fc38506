package metadata

import (
	"encoding/binary"
	"errors"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/storage"
)

// An undeleted topic has all ranges of the deleted topic, sealed and with the same timelines,
// numbers and offsets. New records go to a new timeline. A position in the deleted topic therefore
// names the same record in the undeleted topic, or is past the end of a restored range and gets a
// gap.

// sourceBits selects the part of an UndeletedTimeline that identifies the deleted topic. A foreign
// cursor matches these 40 bits less often than a corrupt cursor matches its checksum.
const sourceBits storage.Timeline = 0xffff_ffff_ff00_0000

// UndeletedTimeline returns the timeline of the new ranges of the topic uid, which an undelete
// makes of source. A UID links a topic only to the last deletion, whereas its ranges outlast all
// later undeletes and restores. The low bits come from the random half of uid, so that two
// undeletes of one deletion have different timelines. The result is not zero.
func UndeletedTimeline(uid, source storage.TopicUID) storage.Timeline {
	random := storage.Timeline(binary.LittleEndian.Uint64(uid[:]))
	return markSource(source) | random&^sourceBits | 1
}

// markSource is frozen, because its results are stored in timelines.
func markSource(source storage.TopicUID) storage.Timeline {
	return storage.Timeline(xxhash.Sum64(source[:])) & sourceBits
}

// Continues reports whether one or more undeletes have made t of the topic source. That is false
// for two undeletes of the same deletion, which have different records after it.
func (t *Topic) Continues(source storage.TopicUID) bool {
	if IsUndeletedFrom(t.UID, source) { // before 0.8.0, an undelete chose a random timeline
		return true
	}
	mark := markSource(source)
	return slices.ContainsFunc(t.ranges, func(r *Range) bool { return r.ID.Timeline&sourceBits == mark })
}

// ParseCursor is frontier.ParseAny for a cursor of t, or of a deleted topic that t continues
// (INV-B11). The result has the UID of t.
func (t *Topic) ParseCursor(cursor string) (frontier.Frontier, error) {
	f, err := frontier.ParseAny(cursor, t.UID)
	other, isOther := errors.AsType[*frontier.OtherTopicError](err)
	if !isOther || !t.Continues(other.Topic) {
		return f, err
	}
	if f, err = frontier.ParseAny(cursor, other.Topic); err != nil {
		return frontier.Frontier{}, err
	}
	f.Topic = t.UID
	for i := range f.Positions {
		f.Positions[i].Range.Topic = t.UID
	}
	return f, nil
}
