package produce

import (
	"math/rand/v2"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// keylessTries is how many positions are tried for a preferred range. It also bounds the skew: a
// zone's only primary gets at most this many times its share of the records.
const keylessTries = 8

// isPreferred reports whether keyless records from a zone should go to a range. That includes a
// range without an open segment, which would otherwise never get one.
func (s *Service) isPreferred(r *metadata.Range, zone string) bool {
	return zone != "" && r != nil && (r.Open == nil || s.deps.ZoneOf(r.Open.Primary()) == zone)
}

// chooseKeyless returns a random position, in a preferred range if it finds one.
func (s *Service) chooseKeyless(t *metadata.Topic, zone string) (p storage.Position) {
	for range keylessTries {
		if p = storage.Position(rand.Uint64()); zone == "" || s.isPreferred(t.RangeAt(p), zone) {
			break
		}
	}
	return p
}

// suggestSequence returns a sequence after last whose position is in a preferred range, if it finds
// one, and 0 without a zone. The broker cannot choose the position itself, because a retry must
// reach the same one (INV-P5).
func (s *Service) suggestSequence(t *metadata.Topic, zone string, id storage.ProducerID, last uint64) uint64 {
	if zone == "" || last+keylessTries < last {
		return 0
	}
	next := last + 1
	for next < last+keylessTries && !s.isPreferred(t.RangeAt(batch.KeylessPosition(id, next)), zone) {
		next++
	}
	return next
}

// ChooseSequence returns the sequence for the next request of a producer that the broker has named.
// It is above last, and prefers the caller's zone.
func (s *Service) ChooseSequence(topic, zone, producer string, last uint64) uint64 {
	if zone == "" {
		return last + 1
	}
	if t, ok := s.deps.Topics.CachedTopic(topic); ok {
		return max(last+1, s.suggestSequence(t, zone, deriveID(producer), last))
	}
	return last + 1
}
