package root

import (
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/storage"
)

// LevelOf returns the feature level that a command requires, which is stored in its log entry.
// Fields, values and settings added later require their own level, because an older version would
// ignore or reject them.
func LevelOf(cmd Command) storage.Level {
	switch c := cmd.(type) {
	case *UpdatePolicy:
		level := storage.FirstLevel
		if c.Time != 0 || c.Confirmed {
			level = storage.LevelHolds
		}
		for _, f := range settings {
			if f.has(&c.Change) || slices.Contains(c.Unset, f.name) {
				level = max(level, f.since)
			}
		}
		return level
	case splitCommand:
		return storage.LevelShardSplits
	case *RetireReplicas:
		if c.To != 0 {
			return storage.LevelSkippedGenerations
		}
		return storage.FirstLevel
	case *GiveUpBrokers:
		return storage.LevelLostBrokers
	case *ChangeAccess:
		return c.Level()
	case *Found:
		if c.AccessSecret != (access.Secret{}) {
			return storage.LevelAccessControl
		}
		return storage.FirstLevel
	case *ConfirmVnode, *RegisterBroker, *RefreshBroker, *SetLevel, *AdmitBroker, *SetBrokerState,
		*RemoveBroker, *BrokerReady,
		*DeletePolicy, *PauseTiering, *ClaimBucket, *MoveBucket:
		return storage.FirstLevel
	}
	panic(fmt.Sprintf("root: no level of %T", cmd))
}
