package retainrules

import (
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// HoldDuration is how long a topic keeps its records after a change that is held.
const HoldDuration = 24 * time.Hour

// Hold is the part of a topic's hold that is stored with the topic. The root group stores the
// changes of policies, so that one command holds any number of topics.
type Hold struct {
	// Rules stay in force until End, in addition to the topic's settings.
	Rules Rules
	End   storage.Time
	// PolicyVersion is the version of the policies when the hold was set. Earlier changes of
	// policies do not hold the topic: Rules include them, or they were confirmed.
	PolicyVersion uint64
	// Inherited is the part without an end.
	Inherited Inherited
}

// Inherited is the hold of a compacted topic whose inherited retention was shortened without
// confirmation. It has no end. It needs storage.LevelInheritedHolds.
type Inherited struct {
	// Former has the limits that the topic keeps, and 0 for a limit that is not held.
	Former Retention
	// PolicyVersion is as in Hold.
	PolicyVersion uint64
}

// IsZero reports whether nothing is stored.
func (h Hold) IsZero() bool { return h == Hold{} }

// ToProto returns the stored form, which is nil for the zero value.
func (h Hold) ToProto() *intrav1.TopicHold {
	if h.IsZero() {
		return nil
	}
	return &intrav1.TopicHold{
		EndTime: int64(h.End), PolicyVersion: h.PolicyVersion, Compaction: uint32(h.Rules.Compaction),
		MaxAge: limitToProto(h.Rules.Age), MaxBytes: limitToProto(h.Rules.Bytes),
		TombstoneRetention: limitToProto(h.Rules.Tombstones),
		InheritedVersion:   h.Inherited.PolicyVersion,
		InheritedMaxAge:    h.Inherited.Former[ByAge],
		InheritedMaxBytes:  h.Inherited.Former[BySize],
	}
}

// HoldFromProto reverses Hold.ToProto.
func HoldFromProto(p *intrav1.TopicHold) Hold {
	if p == nil {
		return Hold{}
	}
	inherited := Inherited{Retention{ByAge: p.InheritedMaxAge, BySize: p.InheritedMaxBytes}, p.InheritedVersion}
	return Hold{End: storage.Time(p.EndTime), PolicyVersion: p.PolicyVersion, Inherited: inherited, Rules: Rules{
		Age: limitFromProto[time.Duration](p.MaxAge), Bytes: limitFromProto[uint64](p.MaxBytes),
		Compaction: Compaction(p.Compaction), Tombstones: limitFromProto[time.Duration](p.TombstoneRetention),
	}}
}

func limitToProto[T ~int64 | ~uint64](l tiering.Limit[T]) *uint64 {
	if !l.On {
		return nil
	}
	return new(uint64(l.Value))
}

func limitFromProto[T ~int64 | ~uint64](v *uint64) tiering.Limit[T] {
	if v == nil {
		return tiering.Limit[T]{}
	}
	return tiering.Max(T(*v))
}
