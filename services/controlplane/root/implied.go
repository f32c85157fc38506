package root

import (
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

// Whoever turns a policy's compaction on expects the last record of each key to stay. Each
// retention limit that such a policy does not name is therefore stored as off, so that holds,
// restores and recoveries treat it like any other value. It is also marked as implied, because a
// tool that compares the policy with its declaration must not find a setting that it has never
// sent.

// Implied marks the retention limits that are off only because of compaction. It has the indexes
// of a retainrules.Retention, and needs storage.LevelImpliedRetention.
type Implied [len(limitNames)]bool

// impliedName is the Text that lists the implied limits.
const impliedName = "implied"

func (m Implied) has(setting string) bool {
	limit := slices.Index(limitNames[:], setting)
	return limit >= 0 && m[limit]
}

func (m Implied) listNames() []string {
	return slices.DeleteFunc(slices.Clone(limitNames[:]), func(name string) bool { return !m.has(name) })
}

func parseImplied(text string) (m Implied) {
	for limit, name := range limitNames {
		m[limit] = slices.Contains(strings.Split(text, ","), name)
	}
	return m
}

// Named returns the settings without the implied limits.
func (s Settings) Named() Settings { return s.Change(Settings{}, s.Implied.listNames()) }

func (s *Settings) turnOff(limit int, isImplied bool) {
	if limit == retainrules.ByAge {
		s.RetentionMaxAge = &tiering.Limit[time.Duration]{}
	} else {
		s.RetentionMaxBytes = &tiering.Limit[uint64]{}
	}
	s.Implied[limit] = isImplied
}

func (s *Settings) compacts() bool { return s.Compaction != nil && *s.Compaction }

// ImplyRetention adds to a client's update what its compaction implies for the retention. Unsetting
// a limit asks to inherit it, unless the update is declarative: then the result depends only on the
// settings that remain named.
func (s *State) ImplyRetention(c *UpdatePolicy, isDeclarative bool) {
	if s.Level < storage.LevelImpliedRetention || c.Name == "" || c.Name == DefaultPolicy {
		return
	}
	p, _ := s.NamedPolicy(c.Name)
	before, after := p.Settings, p.Settings.Change(c.Change, c.Unset)
	c.Unset = slices.Clone(c.Unset)
	for limit, name := range limitNames {
		isUnset := slices.Contains(c.Unset, name)
		switch {
		case c.Change.setsLimit(limit), isUnset && !isDeclarative: // the client has decided
		case after.compacts():
			if !after.setsLimit(limit) && (isUnset || !before.compacts()) {
				c.Change.turnOff(limit, true)
				c.Unset = slices.DeleteFunc(c.Unset, func(other string) bool { return other == name })
			}
		case !after.Implied[limit]:
		case isDeclarative:
			c.Unset = append(c.Unset, name)
		default: // turning compaction off must not start to delete records
			c.Change.turnOff(limit, false)
		}
	}
}

// policiesAt returns a copy of the policies as a raise to a level leaves them. An older policy
// with compaction can inherit a retention that nobody has chosen for it. It cannot be told from one
// that has asked to inherit, so both stop, which only keeps more.
func (s *State) policiesAt(level storage.Level) []NamedPolicy {
	all := slices.Clone(s.Policies)
	if s.Level >= storage.LevelImpliedInAll || level < storage.LevelImpliedInAll {
		return all
	}
	for i := range all {
		p := &all[i]
		for limit := range limitNames {
			if p.Name != DefaultPolicy && p.Settings.compacts() && !p.Settings.setsLimit(limit) {
				p.Settings.turnOff(limit, true)
				p.Version = s.PolicyVersion + 1
			}
		}
	}
	return all
}
