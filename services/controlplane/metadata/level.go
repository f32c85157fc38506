package metadata

import (
	"fmt"

	"github.com/malachilog/malachi/storage"
)

// AdoptLevel tells a vnode the cluster's level, which is on record in another group: from here on the rules of that level decide. Its log entry has the level itself,
// so a process that does not understand it stops there. At that level already it changes nothing.
type AdoptLevel struct{ Level storage.Level }

func (*AdoptLevel) isCommand() {}

// LevelAdopt is the level that introduced AdoptLevel. Below there is nothing to adopt.
const LevelAdopt storage.Level = 2

// LevelOf is the level that introduced a command with all that it says: it is never proposed to a cluster below, and stands in its log entry. A field or value that
// comes later than its command has a level of its own, since an older build would read past it or refuse it.
func LevelOf(cmd Command) storage.Level {
	switch c := cmd.(type) {
	case *InitVnode, *CreateTopic, *UpdateTopic, *DeleteTopic, *ForgetTopic, *OpenSegment, *SealSegment, *UpdateReplicas, *ResolveSegment, *RaiseAttempt, *MarkTiered,
		*ForgetObject, *DropLocal, *AdvanceStart, *ForgetSegments, *CorrectTimes, *ImportTopic, *ImportSegments, *FinishImport:
		return storage.FirstLevel
	case *ReplaceRanges:
		return LevelReplace
	case *ChangeGroups:
		return LevelGroups
	case *ExpireGroups:
		return LevelExpiry
	case *AdoptLevel:
		return max(c.Level, LevelAdopt)
	}
	panic(fmt.Sprintf("metadata: no level of %T", cmd))
}

func (s *state) adoptLevel(c *AdoptLevel) Result {
	return Result{Outcome: OutcomeOK, Already: c.Level <= s.level} // Apply raises it, as for any command
}
