package groups

import (
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/storage"
)

const maxCachedPaces = 1 << 14

// paceCache remembers the last measured pace of each group for its next member. A job that reads
// one page in each run would otherwise never get more than a first page. A miss costs only a few
// small pages.
type paceCache struct {
	mu      sync.Mutex
	byGroup lru.Map[storage.TopicUID, group.Pace] // by GroupID.Key
}

// measure returns the pace of a member that has finished the page of a cursor at now.
func (c *paceCache) measure(m *member, finished group.Cursor, now time.Time) group.Pace {
	pace := finished.Pace.Measure(now.UnixMilli(), m.info.SessionMS)
	if finished.Pace.Records == 0 {
		return pace
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.byGroup.Put(m.groupID().Key(), pace)
	if c.byGroup.Len() > maxCachedPaces {
		c.byGroup.RemoveOldest()
	}
	return pace
}

// inherit returns the pace for a member that has none yet.
func (c *paceCache) inherit(m *member) group.Pace {
	if len(m.group.Members) > 1 { // the pace may be that of a faster member
		return group.Pace{}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.byGroup.Get(m.groupID().Key())
}

// forget is called when a member has received records at an inherited pace. If it never finishes
// that page, its successor starts with a small one.
func (c *paceCache) forget(m *member) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.byGroup.Remove(m.groupID().Key())
}
