// Package retainrules describes which records a topic keeps, and decides whether a change of its
// settings can delete any. The package is pure, and the metadata stores its holds from feature
// level 16.
package retainrules

import (
	"time"

	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/tiering"
)

// Compaction is the state of a topic's compaction. Higher values keep less. The values are stored,
// and must not change.
type Compaction uint32

// An override can turn compaction on without tiering. It then waits until tiering is turned on.
const (
	CompactionOff Compaction = iota
	CompactionWaiting
	CompactionOn
)

// Rules holds the effective settings that delete records. The zero value keeps all records.
type Rules struct {
	Age        tiering.Limit[time.Duration]
	Bytes      tiering.Limit[uint64]
	Compaction Compaction
	Tombstones tiering.Limit[time.Duration] // off without compaction
}

// Of returns the rules of a topic's effective policy.
func Of(p tiering.Policy) Rules {
	r := Rules{Age: p.RetentionAge, Bytes: p.RetentionBytes}
	if p.Compaction {
		r.Compaction, r.Tombstones = CompactionWaiting, p.TombstoneRetention
		if p.Tiering {
			r.Compaction = CompactionOn
		}
	}
	return r
}

// KeepsLessThan reports whether r can delete a record that other keeps. It can hold in both
// directions.
func (r Rules) KeepsLessThan(other Rules) bool { return r.Union(other) != r }

// Union returns rules that keep every record that either keeps.
func (r Rules) Union(other Rules) Rules {
	return Rules{
		Age: Wider(r.Age, other.Age), Bytes: Wider(r.Bytes, other.Bytes),
		Compaction: min(r.Compaction, other.Compaction), Tombstones: Wider(r.Tombstones, other.Tombstones),
	}
}

// Wider returns the limit that keeps more.
func Wider[T ~int64 | ~uint64](a, b tiering.Limit[T]) tiering.Limit[T] {
	switch {
	case !a.On, b.On && a.Value >= b.Value:
		return a
	default:
		return b
	}
}

// String completes the sentence "The topic keeps …".
func (r Rules) String() string {
	text := "all records"
	switch {
	case r.Compaction != CompactionOff:
		text = "the last record of each key"
	case r.Age.On || r.Bytes.On:
		text = "records"
	}
	if r.Age.On {
		text += " for " + values.DurationText(r.Age.Value)
	}
	if r.Bytes.On {
		text += " up to " + values.SizeText(r.Bytes.Value)
	}
	if r.Tombstones.On {
		text += ", with tombstones for " + values.DurationText(r.Tombstones.Value)
	}
	if r.Compaction == CompactionWaiting {
		text += " (compaction waits for tiering)"
	}
	return text
}
