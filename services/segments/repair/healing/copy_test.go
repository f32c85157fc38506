package healing

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/segments/repair/pacing"
	"github.com/malachilog/malachi/storage"
)

// distantPeer takes a second of virtual time for each read.
type distantPeer struct {
	Peer
	reads atomic.Int64
}

func (p *distantPeer) ReadRaw(ctx context.Context, id storage.SegmentID, pos int64, n int) ([]byte, int64, error) {
	p.reads.Add(1)
	<-time.After(time.Second)
	return p.Peer.ReadRaw(ctx, id, pos, n)
}

func TestRepairReadsAllSourcesAtOnceWithinItsRate(t *testing.T) {
	made, _ := buildNestedSegment(t, 12)
	defer func(n int64) { pieceBytes = n }(pieceBytes)
	pieceBytes = made.Bytes/piecesInFlight + 1
	for name, c := range map[string]struct {
		limited, thin, short, corrupt bool
		seconds                       int
	}{
		"intact":           {seconds: 1},
		"a piece a second": {limited: true, seconds: piecesInFlight},
		"producers wait":   {limited: true, thin: true, seconds: 1},
		"a short source":   {short: true, seconds: 2},
		"a corrupt source": {corrupt: true, seconds: 3},
	} {
		synctest.Test(t, func(t *testing.T) {
			all := brokers(t, 3)
			seg, target := sealedOn(t, made, all[:2]...), all[2]
			seg.BelowQuorum = c.thin
			peers := []*distantPeer{{Peer: all[0]}, {Peer: all[1]}}
			target.deps.Peer = func(b storage.BrokerID) (Peer, error) { return peers[b-1], nil }
			switch {
			case c.limited:
				target.deps.Limiter = pacing.NewLimiter(uint64(pieceBytes), func() uint64 { return 0 })
			case c.short:
				shorten(t, all[0], int64(len(made.File))-made.Bytes+1)
			case c.corrupt:
				for pos := int64(0); pos < made.Bytes; pos += pieceBytes {
					corruptByte(t, all[0], pos)
				}
			}
			began := time.Now()
			if err := target.Heal(t.Context(), seg); err != nil || target.CheckCopy(seg, nil) != nil {
				t.Fatalf("%s: no intact replica: %v", name, err)
			}
			seconds := int(time.Since(began).Round(time.Second).Seconds())
			first, second := peers[0].reads.Load(), peers[1].reads.Load()
			if seconds != c.seconds || min(first, second) == 0 {
				t.Errorf("%s: %d and %d reads in %d s, want %d s", name, first, second, seconds, c.seconds)
			}
		})
	}
}

// slowDisk takes 10 ms of virtual time for each piece that it fsyncs.
type slowDisk struct{ queued, mostQueued atomic.Int64 }

func (d *slowDisk) WriteAt(b []byte, _ int64) (int, error) {
	if n := d.queued.Add(1); n > d.mostQueued.Load() {
		d.mostQueued.Store(n)
	}
	return len(b), nil
}

func (*slowDisk) StartWriteback(_, _ int64) {}

func (d *slowDisk) Sync() error {
	<-time.After(10 * time.Millisecond)
	d.queued.Add(-1)
	return nil
}

func TestRepairLeavesHalfOfASlowDiskToWrites(t *testing.T) {
	const pieces = 100
	for appendBytes, want := range map[uint64]time.Duration{0: 0, 100: 2 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			var appended atomic.Uint64
			c := New(Deps{Limiter: pacing.NewLimiter(1<<30, func() uint64 { return appended.Add(appendBytes) })})
			disk, piece, began := &slowDisk{}, make([]byte, pieceBytes), time.Now()
			each.Run(pieces, piecesInFlight, func(int) {
				if n, err := c.writePaced(t.Context(), disk, piece, 0); n != len(piece) || err != nil {
					t.Errorf("wrote %d bytes: %v", n, err)
				}
			})
			took, queued := time.Since(began).Round(time.Second/2), disk.mostQueued.Load()
			if took != want || (appendBytes > 0 && queued > 1) {
				t.Errorf("beside appends of %d bytes: %v, with up to %d pieces queued", appendBytes, took, queued)
			}
		})
	}
}
