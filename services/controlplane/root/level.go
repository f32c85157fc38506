package root

import (
	"fmt"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// LevelOf returns the feature level that a command requires, which is stored in its log entry. It
// is the floor, with two exceptions. A field, value or setting above the floor requires its own
// level, because an older version would ignore or reject it. The commands that bring a cluster to
// the floor keep their first level, because brokers of any release can receive them.
func LevelOf(cmd Command) storage.Level {
	if c, ok := cmd.(gatedCommand); ok {
		return c.requiredLevel()
	}
	return storage.FloorLevel
}

// SetLevel raises the cluster's level, if it is Expect and every registered broker has advertised
// To.
type SetLevel struct {
	Expect, To storage.Level
	// Time must be 0 if To is below storage.LevelConfluentBytes.
	Time storage.Time
}

func (*SetLevel) requiredLevel() storage.Level { return storage.FirstLevel }

func (c *SetLevel) levelAfter(s *State) storage.Level {
	if !s.raisesLevel(c) {
		return 0
	}
	return c.To
}

func (c *SetLevel) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_SetLevel{SetLevel: &intrav1.SetLevel{
		Expect: uint32(c.Expect), To: uint32(c.To), Time: int64(c.Time),
	}}
}

func (d *decoder) decodeSetLevel(p *intrav1.SetLevel) *SetLevel {
	return &SetLevel{Expect: storage.Level(p.Expect), To: storage.Level(p.To), Time: storage.Time(p.Time)}
}

func (c *SetLevel) apply(s *State) (*State, Result) {
	switch {
	case s.Level == c.To:
		return s, Result{Outcome: OutcomeOK, Already: true}
	case s.Level != c.Expect:
		return s, Result{Outcome: OutcomeConflict, Detail: fmt.Sprintf("the cluster is at level %d", s.Level)}
	case c.To < c.Expect:
		return s, Result{Outcome: OutcomeInvalid, Detail: "the feature level cannot be lowered"}
	case !s.raisesLevel(c):
		return s, Result{
			Outcome: OutcomeConflict, Detail: fmt.Sprintf("not every registered broker has advertised level %d", c.To),
		}
	}
	raised := *s
	raised.Level = c.To
	if s.Level < storage.LevelConfluentBytes {
		raised.rawBytesTime = c.Time
	}
	// The version names the cluster's manifest, which has the level.
	next := raised.withPolicies(s.policiesAt(c.To), s.PolicyVersion+1)
	if o, detail := s.validateChangedPolicies(next, ""); o != OutcomeOK {
		return s, Result{Outcome: OutcomeConflict, Detail: fmt.Sprintf("at level %d %s", c.To, detail)}
	}
	return next, Result{Outcome: OutcomeOK}
}

// raisesLevel reports whether c would raise the level of the cluster.
func (s *State) raisesLevel(c *SetLevel) bool {
	if !s.Bootstrapped() || s.Level != c.Expect || c.To <= c.Expect {
		return false
	}
	for _, b := range s.Brokers {
		if b.AdvertisedLevel < c.To {
			return false
		}
	}
	return true
}
