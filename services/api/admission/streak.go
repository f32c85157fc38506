package admission

import (
	"maps"
	"time"
)

// This file lets fast readers overtake the slow readers of their topic. In the queue alone, each
// would get one page per turn, and stalled readers end no turn until they are disconnected.

const (
	// promptSend is the longest time to send a page that continues a streak.
	promptSend = 500 * time.Millisecond
	// streakMemory is how long a streak outlasts its last page, at least.
	streakMemory = 2 * pageTimeout
	// Readers that overtake may hold 1/overtakingFraction of the memory of their topic's readers.
	// The rest serves the queue.
	overtakingFraction = 4
)

// readerID identifies a stream, or else the other calls of a connection.
type readerID struct {
	peer   string
	stream uint64
}

// streak describes the large pages that a reader has received promptly, in a row.
type streak struct {
	received int64 // bytes
	lastHeld int64 // the memory of the last page
	lastSent time.Time
}

// noteSent continues or ends the streak of a page's reader.
func (b *budget) noteSent(p *Page, bytes int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	now, id := time.Now(), p.ticket.reader
	b.forgetStreaks(now)
	if now.Sub(p.ended) > promptSend {
		delete(b.streaks[p.readers], id)
		return
	}
	if b.streaks[p.readers] == nil {
		b.streaks[p.readers] = map[readerID]streak{}
	}
	streaks := b.streaks[p.readers]
	streaks[id] = streak{received: streaks[id].received + int64(bytes), lastHeld: p.held, lastSent: now}
}

// forgetStreaks removes those of readers that have left. The caller holds mu.
func (b *budget) forgetStreaks(now time.Time) {
	if now.Sub(b.streaksPruned) < streakMemory {
		return
	}
	b.streaksPruned = now
	maps.DeleteFunc(b.streaks, func(_ readers, streaks map[readerID]streak) bool {
		maps.DeleteFunc(streaks, func(_ readerID, s streak) bool { return now.Sub(s.lastSent) > streakMemory })
		return len(streaks) == 0
	})
}

// mayOvertake reports whether a page may skip the queue of its topic, and exceed the topic's share.
//
// A stalled reader also seems fast until its socket buffers are full. The share may therefore be
// exceeded only by as much as the reader has received, which keeps the rest out of its reach.
func (b *budget) mayOvertake(p *Page, who Account) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	own, found := b.streaks[p.readers][p.ticket.reader]
	excess := -b.findRoom(who) - p.held - p.credit
	if !found || excess > own.received {
		return false
	}
	var ahead int64 // the memory that active readers with longer streaks use
	activeSince := time.Now().Add(-2 * promptSend)
	for _, other := range b.streaks[p.readers] {
		if other.received > own.received && other.lastSent.After(activeSince) {
			ahead += other.lastHeld
		}
	}
	return ahead <= b.pages[p.readers]/overtakingFraction
}
