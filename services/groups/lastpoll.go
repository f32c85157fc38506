package groups

// This file keeps the results of a member's last long poll, so that its next poll at this broker
// works only on the ranges that have changed.

import (
	"cmp"
	"sync"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/storage"
)

const (
	// lastPollLifetime is how long the broker waits for a member's next poll. A slower member
	// gains nothing from it.
	lastPollLifetime = 5 * time.Second
	// lastPollOverhead is the memory of a lastPoll without ranges, in units of one range.
	lastPollOverhead = 4
	bytesPerRange    = 512
	// defaultLastPollBytes suits a broker with 2 GiB.
	defaultLastPollBytes = 8 << 20
)

// derived has the values that follow from one version of a topic and of a group. Each is unset
// until a call needs it.
type derived struct {
	topic   *metadata.Topic
	version uint64 // of the group

	assignment *v1.Assignment // shared by responses, and never modified
	server     *storage.BrokerID
	// A poll with these two cursors continues the last one: see group.PollPlan.CanContinue.
	cursor, worked string
	next           pollCursors
}

// recall returns the values that are known for the current topic and group of m.
func (m *member) recall() *derived {
	if m.derived.topic != m.topic || m.derived.version != m.group.Version {
		m.derived = derived{topic: m.topic, version: m.group.Version}
	}
	return &m.derived
}

// lastPoll is what remains of a long poll.
type lastPoll struct {
	derived
	watches fetch.Watchlist
	size    int // in ranges
	endedAt time.Time
}

// lastPollCache is only an optimization: without an entry, a poll works on all its ranges.
type lastPollCache struct {
	mu       sync.Mutex
	byMember map[group.MemberID]*lastPoll
	size     int
	maxSize  int
}

func chooseLastPollSize(maxBytes int) int {
	return sizes.Get("groups.remembered-ranges", cmp.Or(maxBytes, defaultLastPollBytes)/bytesPerRange)
}

// take removes a member's last poll, so that concurrent calls do not share it. It returns an empty
// one if there is none.
func (c *lastPollCache) take(id group.MemberID) *lastPoll {
	c.mu.Lock()
	defer c.mu.Unlock()
	last := c.byMember[id]
	if last == nil {
		return new(lastPoll)
	}
	delete(c.byMember, id)
	c.size -= last.size
	return last
}

// keep stores the results of m's poll. A full cache refuses them instead of evicting others,
// because members poll in turns, and would each evict the next one's entry.
func (c *lastPollCache) keep(m *member, last *lastPoll) {
	last.derived, last.endedAt = m.derived, time.Now()
	ranges := len(last.assignment.GetRanges())
	last.size = lastPollOverhead + max(ranges, last.watches.Len(), len(last.next.processed.Positions))
	if last.assignment == nil || !c.add(m.id, last) { // only a real member has an assignment
		last.watches.Close()
	}
}

func (c *lastPollCache) add(id group.MemberID, last *lastPoll) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.byMember[id] != nil || c.size+last.size > c.maxSize {
		return false
	}
	if c.byMember == nil {
		c.byMember = map[group.MemberID]*lastPoll{}
	}
	c.byMember[id] = last
	c.size += last.size
	return true
}

// expire drops the entries of members that have stopped, or have moved to another broker.
func (c *lastPollCache) expire() {
	for _, last := range c.takeExpired() {
		last.watches.Close()
	}
}

func (c *lastPollCache) takeExpired() (expired []*lastPoll) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for id, last := range c.byMember {
		if time.Since(last.endedAt) >= lastPollLifetime {
			delete(c.byMember, id)
			c.size -= last.size
			expired = append(expired, last)
		}
	}
	return expired
}
