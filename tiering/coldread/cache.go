package coldread

import (
	"time"

	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/storage/segment"
)

// chunkID identifies a chunk of an object. footerChunk denotes its footer, and scanChunk a footer
// rebuilt from its batches.
type chunkID struct {
	reader *Reader // Readers that share a cache may have equal keys
	key    string
	n      int64
}

const (
	footerChunk = -1
	scanChunk   = -2
)

// block is an immutable data chunk or parsed footer.
type block struct {
	data    []byte
	summary *segment.Summary
	rebuilt bool  // by a scan
	err     error // of a scan that found damage
}

// entryCost approximates the bookkeeping overhead per block, in bytes.
const entryCost = 512

func (b *block) cost(id chunkID) int64 {
	n := int64(cap(b.data) + len(id.key) + entryCost)
	if b.summary != nil {
		n += int64(cap(b.summary.Index)) * footerEntry
	}
	return n
}

type entry struct {
	id   chunkID
	b    *block
	cost int64
	at   time.Time // insertion time
	used time.Time // of the insertion or the last request
}

// cache is an LRU cache of at most limit bytes. Guarded by the Reader's mu.
type cache struct {
	limit, bytes int64
	byID         lru.Map[chunkID, *entry]
	unread       lru.Map[chunkID, *entry] // prefetched and not yet requested
	passed       lru.Map[chunkID, *entry] // its last reader has moved on
	unreadBytes  int64
	evicted      int64
	wasted       int64
}

func newCache(limit int64) *cache { return &cache{limit: limit} }

func (c *cache) has(id chunkID) bool { return c.byID.Peek(id) != nil }

// get returns a block and marks it as used, or returns nil.
func (c *cache) get(id chunkID) *block {
	e := c.byID.Get(id)
	if e == nil {
		return nil
	}
	c.markRead(e)
	c.passed.Remove(id)
	e.used = time.Now()
	return e.b
}

// markPassed notes that a reader no longer needs the consecutive chunks before next.
func (c *cache) markPassed(next chunkID) {
	for id := next; id.n > 0; {
		id.n--
		e := c.byID.Peek(id)
		// An unread chunk was prefetched for another reader.
		if e == nil || c.passed.Peek(id) != nil || c.unread.Peek(id) != nil {
			return
		}
		c.passed.Put(id, e)
	}
}

// chooseVictim prefers a chunk that its reader has passed to a chunk that awaits its reader's next
// turn. Idle blocks go first, or they would leave no room to share chunks between readers.
func (c *cache) chooseVictim(now time.Time) *entry {
	oldest := c.byID.Oldest()
	if c.passed.Len() == 0 || now.Sub(oldest.used) >= unreadAfter {
		return oldest
	}
	return c.passed.Oldest()
}

func (c *cache) markRead(e *entry) {
	if c.unread.Remove(e.id) != nil {
		c.unreadBytes -= e.cost
	}
}

// add inserts a block, evicting others, unless it exceeds the limit.
func (c *cache) add(id chunkID, b *block, ahead bool, now time.Time) {
	if old := c.byID.Peek(id); old != nil {
		c.remove(old)
	}
	e := &entry{id: id, b: b, cost: b.cost(id), at: now, used: now}
	if e.cost > c.limit {
		if ahead {
			c.wasted += e.cost
		}
		return
	}
	for c.bytes+e.cost > c.limit {
		c.evict(c.chooseVictim(now))
	}
	c.byID.Put(id, e)
	c.bytes += e.cost
	if ahead {
		c.unread.Put(id, e)
		c.unreadBytes += e.cost
	}
}

// evict removes an entry, and counts it in the statistics.
func (c *cache) evict(e *entry) {
	if c.unread.Peek(e.id) != nil {
		c.wasted += e.cost
	}
	c.evicted++
	c.remove(e)
}

func (c *cache) remove(e *entry) {
	c.markRead(e)
	c.passed.Remove(e.id)
	c.byID.Remove(e.id)
	c.bytes -= e.cost
}

// drop removes a bad block unless it has already been replaced.
func (c *cache) drop(id chunkID, b *block) {
	if e := c.byID.Peek(id); e != nil && e.b == b {
		c.remove(e)
	}
}

// removeReader drops the blocks of a Reader.
func (c *cache) removeReader(r *Reader) {
	for e := range c.byID.Values() {
		if e.id.reader == r {
			c.remove(e)
		}
	}
}

// expireUnread evicts unused blocks that were prefetched before the given time.
func (c *cache) expireUnread(before time.Time) {
	for e := range c.unread.Values() {
		if !e.at.Before(before) {
			return
		}
		c.evict(e)
	}
}

// DropCache empties the cache.
func (m *Memory) DropCache() {
	m.mu.Lock()
	defer m.mu.Unlock()
	for e := range m.cache.byID.Values() {
		m.cache.remove(e)
	}
}
