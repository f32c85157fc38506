package upload

import (
	"time"

	"github.com/malachilog/malachi/services/tier/topics"
)

const (
	// burstSeals is how many newly sealed segments one scan must find to count as a burst.
	burstSeals = 64
	// maxBurstDelay bounds the delay of uploads, so that they continue if a burst never ends.
	maxBurstDelay = 30 * time.Second
)

// burst detects that many segments are being sealed, as in a failover. Writes wait for those seals,
// whereas uploads, which need the same disks and Raft groups, can wait. The zero value is ready.
type burst struct {
	scanned      time.Time // when the current scan found its first segment
	seals        int       // since then
	began, until time.Time
}

func (b *burst) countSeal(now time.Time) {
	if now.Sub(b.scanned) >= topics.PollInterval/2 {
		b.scanned, b.seals = now, 0
	}
	if b.seals++; b.seals < burstSeals {
		return
	}
	if now.After(b.until) {
		b.began = now
	}
	b.until = now.Add(topics.PollInterval * 3 / 2) // beyond the next scan, which can extend it
}

func (b *burst) delaysUploads(now time.Time) bool {
	return now.Before(b.until) && now.Sub(b.began) < maxBurstDelay
}
