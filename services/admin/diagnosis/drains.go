package diagnosis

import (
	"cmp"
	"slices"
	"time"

	"github.com/malachilog/malachi/storage"
)

// Drain is a deleted topic that is still saving its records and groups to the bucket.
type Drain struct {
	Topic             string
	Started, Deadline storage.Time
}

// checkDrains warns while the brokers still have what the bucket lacks. Other causes can explain a
// stuck drain, but do not say that records will be discarded.
func (a *assessment) checkDrains() {
	stuck := slices.DeleteFunc(slices.Clone(a.Drains), func(d Drain) bool {
		return a.Now-d.Started <= maxDrainSeconds*1e9
	})
	if len(stuck) == 0 {
		return
	}
	first := slices.MinFunc(stuck, func(x, y Drain) int {
		return cmp.Or(cmp.Compare(x.Deadline, y.Deadline), cmp.Compare(x.Topic, y.Topic))
	})
	// The cause links no topic, because a deleted one cannot be described.
	c := a.add("MalachiDrainStuck", "The drain is unfinished in %s, starting with %s, whose remaining records and "+
		"groups are discarded at %s.", count(len(stuck), "deleted topic"), first.Topic,
		time.Unix(0, int64(first.Deadline)).UTC().Format(time.RFC3339))
	c.Detail = "To keep an undelete complete, run `malachi tiering status` before then, and remove what " +
		"delays the uploads. If you do not need the topic, see `malachi topic purge --help`."
}
