package diagnosis

import (
	"fmt"
	"time"
)

// checkHolds warns while an unconfirmed change can still be reverted without loss.
func (a *assessment) checkHolds() {
	if len(a.Holds.GetTopics()) == 0 {
		return
	}
	first := a.Holds.GetTopics()[0]
	c := a.add("MalachiDeletionHeld", "An unconfirmed change will delete records in %s, starting with %s at %s.",
		count(int(a.Holds.GetCount()), "protected topic"), first.GetTopic(),
		first.GetHoldEndTime().AsTime().Format(time.RFC3339))
	c.Topic = first.GetTopic()
	c.Detail = fmt.Sprintf("It will keep %s, instead of %s. To lose nothing, change the setting back before then.",
		first.GetAfter(), first.GetBefore())
}
