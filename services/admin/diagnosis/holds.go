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
	if first.GetHeldUntilConfirmed() { // these holds are listed last
		c := a.add("MalachiDeletionHeld", "An unconfirmed change of a retention is held in %s, starting with %s.",
			count(int(a.Holds.GetCount()), "compacted topic"), first.GetTopic())
		c.Topic = first.GetTopic()
		c.Detail = fmt.Sprintf("It keeps %s until the change is confirmed, and then %s. To lose nothing, change the "+
			"setting back, or turn the topic's retention off.", first.GetBefore(), first.GetAfter())
		return
	}
	c := a.add("MalachiDeletionHeld", "An unconfirmed change will delete records in %s, starting with %s at %s.",
		count(int(a.Holds.GetCount()), "topic"), first.GetTopic(),
		first.GetHoldEndTime().AsTime().Format(time.RFC3339))
	c.Topic = first.GetTopic()
	c.Detail = fmt.Sprintf("It will keep %s, instead of %s. To lose nothing, change the setting back before then.",
		first.GetAfter(), first.GetBefore())
}
