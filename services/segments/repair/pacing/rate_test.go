package pacing

import (
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

func TestRepairsGetTheRateThatWritesLeave(t *testing.T) {
	for writeRate, want := range map[float64]uint64{0: 100_000, 40_000: 60_000, 900_000: 25_000} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			l := NewLimiter(1, func() uint64 { return uint64(writeRate * time.Since(began).Seconds()) })
			l.SetRate(100_000)
			for range 60 * want / 1000 {
				l.Wait(t.Context(), 1000)
			}
			if got := l.Speed(); got < want*99/100 || got > want*101/100 {
				t.Errorf("beside writes of %v, repairs copy %d, want %d", writeRate, got, want)
			}
			<-time.After(speedSeconds * time.Second)
			if got := l.Speed(); got != 0 {
				t.Errorf("the speed is %d after the last repair", got)
			}
		})
	}
}

func TestWritesDoNotQueueBehindManyTransfers(t *testing.T) {
	const ms, rounds = time.Millisecond, 100
	synctest.Test(t, func(t *testing.T) {
		var appended, perCall uint64
		l := NewLimiter(1, func() uint64 {
			appended += perCall
			return appended
		})
		// One limiter passes through all cases, so its window must also widen again.
		for _, c := range []struct {
			name                  string
			writes                uint64
			perPiece, least, most time.Duration // of the link, and of its longest queue
		}{
			{"1 Gbit/s", 1, 8 * ms, 0, 40 * ms},
			{"100 Mbit/s", 1, 80 * ms, 0, 80 * ms},
			{"16 Gbit/s", 1, ms / 2, 10 * ms, 12 * ms},
			{"no writes", 0, 8 * ms, 190 * ms, 192 * ms},
		} {
			perCall = c.writes
			var mu sync.Mutex
			var queues []time.Duration
			began, free := time.Now(), time.Now()
			read := func() error {
				mu.Lock()
				queue := max(time.Until(free), 0) + c.perPiece
				free = time.Now().Add(queue)
				queues = append(queues, queue)
				mu.Unlock()
				<-time.After(queue + ms)
				return nil
			}
			var readers sync.WaitGroup
			for range maxTransfers {
				readers.Go(func() {
					for range rounds {
						l.Transfer(t.Context(), read)
					}
				})
			}
			readers.Wait()
			longest := slices.Max(queues[len(queues)/2:])
			use := float64(maxTransfers*rounds*c.perPiece) / float64(time.Since(began))
			if longest < c.least || longest > c.most || use < 0.9 {
				t.Errorf("%s: the queue reaches %v, and %.2f of the link is used", c.name, longest, use)
			}
		}
	})
}
