package root

import (
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// RawBytesTime returns the append time from which a value of the Avro schema "bytes" has no length.
// It is storage.Never below storage.LevelConfluentBytes, and 0 in a cluster that was created at
// that level, unless it has restored the records of an older one.
func (s *State) RawBytesTime() storage.Time {
	if s.Level < storage.LevelConfluentBytes {
		return storage.Never
	}
	return s.rawBytesTime
}

// AdoptRawBytesTime makes a new cluster read restored records as their source did. It has no effect
// if the cluster has such a time, so the meaning of a record changes at most once. The proposer
// must have seen that the cluster has no records.
type AdoptRawBytesTime struct{ Time storage.Time }

func (*AdoptRawBytesTime) requiredLevel() storage.Level { return storage.LevelConfluentBytes }

func (c *AdoptRawBytesTime) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_AdoptRawBytesTime{AdoptRawBytesTime: &intrav1.AdoptRawBytesTime{Time: int64(c.Time)}}
}

func (c *AdoptRawBytesTime) apply(s *State) (*State, Result) {
	if s.rawBytesTime != 0 {
		return s, Result{Outcome: OutcomeOK, Already: true}
	}
	next := *s
	next.rawBytesTime = c.Time
	next.PolicyVersion++ // the version names the cluster's manifest, which has the time
	return &next, Result{Outcome: OutcomeOK}
}
