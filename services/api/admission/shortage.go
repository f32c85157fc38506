package admission

import (
	"time"

	"github.com/malachilog/malachi/storage"
)

// longWait is the wait for memory that counts as a shortage. Shorter waits are part of any burst.
const longWait = time.Second

// Shortages describes the calls that a budget has refused, or delayed for a second or more.
type Shortages struct {
	Calls uint64
	// Latest is the time of the last one, to within a second, or zero.
	Latest time.Time
	// Holder is the user or the connection that then held the most memory. If that user's readers
	// of one topic held more than half as much, Topic is set, and Holder is the user or "".
	Holder string
	Topic  storage.TopicUID
}

// ListShortages returns the shortages since the broker started, by budget.
func (c *Controller) ListShortages() map[string]Shortages {
	return map[string]Shortages{
		"requests": c.requests.readShortages(), "responses": c.responses.readShortages(),
		"feeds": c.feeds.readShortages(),
	}
}

func (b *budget) readShortages() Shortages {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.shortages
}

func (b *budget) noteShortage() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.shortages.Calls++
	if time.Since(b.shortages.Latest) < longWait { // the search below visits every holder
		return
	}
	owner, ownerBytes := findLargest(b.held)
	b.shortages = Shortages{Calls: b.shortages.Calls, Latest: time.Now(), Holder: owner.Owner}
	readers, pageBytes := findLargest(b.pages)
	isOtherUser := readers.user != "" && readers.user != owner.Owner
	if 2*pageBytes > ownerBytes && !isOtherUser {
		b.shortages.Holder, b.shortages.Topic = readers.user, readers.topic
	}
}

func findLargest[K comparable](totals map[K]int64) (largest K, bytes int64) {
	for key, total := range totals {
		if total > bytes {
			largest, bytes = key, total
		}
	}
	return largest, bytes
}
