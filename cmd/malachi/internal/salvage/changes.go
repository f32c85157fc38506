package salvage

import (
	"context"
	"crypto/sha256"
	"fmt"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// changes says what has happened in a topic to the keys of its saved records. In the zero value,
// nothing has.
type changes struct {
	isCompacted bool
	byKey       map[[sha256.Size]byte]keyChange
	unmarked    int // see countUnmarkedErasures
}

// keyChange has the append times of a key's last value and last tombstone, or 0.
type keyChange struct{ written, deleted storage.Time }

// findChanges reads a topic from the time of its first saved record. It remembers only the saved
// keys, so its memory does not depend on the size of the topic.
func (j *job) findChanges(ctx context.Context, topic string) (changes, error) {
	c, since := changes{byKey: map[[sha256.Size]byte]keyChange{}}, storage.Never
	_, err := readRecords(j.segments[topic], func(_ segmentFile, r *savedRecord) error { // the copy reports damage
		if r.Key != nil {
			c.byKey[sha256.Sum256(r.Key)] = keyChange{}
			since = min(since, r.appended)
		}
		return nil
	})
	if err != nil || len(c.byKey) == 0 {
		return c, err
	}
	state, err := session.Call(ctx, j.session, "describe compaction",
		j.session.Compaction().GetCompaction, &v1.GetCompactionRequest{Topic: topic})
	if err != nil {
		return c, err
	}
	c.isCompacted = state.GetEnabled()
	c.unmarked = countUnmarkedErasures(state, since)
	consumer, err := j.session.Consume(topic, client.ConsumeConfig{
		From: client.At(time.Unix(0, int64(since))), ExitAtEnd: true,
		OnGap: func(client.Gap) {}, // the saved records are one
	})
	if err != nil {
		return c, err
	}
	for r, err := range consumer.Records(ctx) {
		if err != nil {
			return c, fmt.Errorf("search for keys that have changed (--with-changed-keys skips that): %w",
				exit.Explain(j.session.Server, err))
		}
		c.observe(&r)
	}
	return c, nil
}

// countUnmarkedErasures counts the erasures after a time whose marker may be gone. Only the marker
// names the key, so their records cannot be left out.
func countUnmarkedErasures(state *v1.GetCompactionResponse, since storage.Time) (n int) {
	for _, e := range state.GetErasures() {
		// Compaction purges a KEPT marker like any other tombstone.
		hasMarker := e.GetMarker() == v1.Erasure_EXPIRING || (e.GetMarker() == v1.Erasure_KEPT && !state.GetEnabled())
		if !hasMarker && e.GetRequestTime().AsTime().UnixNano() >= int64(since) {
			n++
		}
	}
	return n
}

func (c changes) observe(r *client.Record) {
	digest := sha256.Sum256(r.Key)
	k, isSaved := c.byKey[digest]
	if !isSaved || r.Key == nil {
		return
	}
	if at := storage.Time(r.AppendTime.UnixNano()); r.Tombstone {
		k.deleted = max(k.deleted, at)
	} else {
		k.written = max(k.written, at)
	}
	c.byKey[digest] = k
}

// hasLaterValue reports whether the topic has a later value of a saved record's key.
func (c changes) hasLaterValue(r *savedRecord) bool {
	return r.Key != nil && c.byKey[sha256.Sum256(r.Key)].written > r.appended
}

// isObsolete reports whether a copy of a saved record would undo a later change. Without
// compaction, the values of a key are events, and a later one does not replace them.
func (c changes) isObsolete(r *savedRecord) bool {
	isDeleted := r.Key != nil && c.byKey[sha256.Sum256(r.Key)].deleted > r.appended
	return isDeleted || (c.hasLaterValue(r) && (c.isCompacted || r.Tombstone))
}

// selection picks the saved records of a topic that are restored, and counts them.
type selection struct {
	changes
	erased *erasures
	// late counts the kept records whose key has a later value.
	kept, late, obsolete int
}

func (s *selection) keep(r *savedRecord) bool {
	s.erased.observe(&r.Record)
	isLate := s.hasLaterValue(r)
	if _, isErased := s.erased.keys[string(r.Key)]; isErased && isLate {
		s.erased.keys[string(r.Key)] = true // another erasure would take the later value too
	}
	if s.isObsolete(r) {
		s.obsolete++
		return false
	}
	s.kept++
	if isLate {
		s.late++
	}
	return true
}
