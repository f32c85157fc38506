package diagnosis

import (
	"fmt"
	"time"
)

// describeLevel announces the automatic raise of the feature level. It is no warning, because every
// upgrade passes through this state.
func (a *assessment) describeLevel() string {
	rises, postponed := a.Status.GetLevelRisesAt(), a.Status.GetLevelPostponedUntil()
	switch {
	case rises != nil:
		return fmt.Sprintf(" The feature level rises to %[1]d at %[2]s, or later if a broker is offline. After that, "+
			"the cluster cannot be downgraded, so upgrade any second region first. `malachi cluster level %[1]d` "+
			"raises it now, and `malachi cluster level --postpone 7d` postpones it.",
			a.Status.GetNextLevel(), rises.AsTime().Format(time.RFC3339))
	case postponed != nil:
		return fmt.Sprintf(" The automatic raise of the feature level is postponed until %s.",
			postponed.AsTime().Format(time.RFC3339))
	}
	return ""
}
