package member

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testseed"
)

// A workload is an endless backlog in virtual time. Each attempt takes a tick, and each record has
// three attempts.
type workload struct {
	handlers int
	keyOf    func(record int) []byte
	fails    func(record, tick int) bool
	ticks    int
}

const backoffTicks = 100

// run returns the numbers of handled records and of dead letters. With keepsAll, each backoff keeps
// its handler and its key's backlog, as if the handler had retried by itself.
func (w workload) run(keepsAll bool) (handled, dead int) {
	type attempts struct{ record, made int }
	c, records := newScheduler(w.handlers), 0
	running, retries := []*Task(nil), map[int][]*Task{}
	for tick := range w.ticks {
		for _, t := range running {
			a := t.Job.(*attempts)
			a.made++
			switch {
			case !w.fails(a.record, tick):
				handled++
				c.finish(t)
			case a.made == 3:
				dead++
				c.finish(t)
			default:
				retries[tick+backoffTicks] = append(retries[tick+backoffTicks], t)
				if !keepsAll {
					c.backOff(t)
				}
			}
		}
		running = nil
		for _, t := range retries[tick] {
			if keepsAll {
				running = append(running, t)
			} else {
				c.retry(t)
			}
		}
		c.takeProcessed()
		for ; c.hasRoom(); records++ {
			c.add(&Task{Key: w.keyOf(records), Job: &attempts{record: records}}, 1)
		}
		for t := c.start(); t != nil; t = c.start() {
			running = append(running, t)
		}
	}
	return handled, dead
}

func TestOutageMakesNoMoreDeadLettersThanRetriesInTheHandler(t *testing.T) {
	seed := testseed.For(t)
	draw := func(a, b, n int) int { return rand.New(rand.NewPCG(seed+uint64(a), uint64(b))).IntN(n) }
	name := func(key int) []byte { return fmt.Append(nil, key) }
	layouts := map[string]func(int) []byte{
		"no keys":      func(int) []byte { return nil },
		"one key":      func(int) []byte { return name(0) },
		"three keys":   func(n int) []byte { return name(n % 3) },
		"many keys":    func(n int) []byte { return name(draw(n, 0, 1000)) },
		"runs of keys": func(n int) []byte { return name(n / 1000) },
		"a hot key":    func(n int) []byte { return name(n * (n % 10 / 9)) },
	}
	for layout, keyOf := range layouts {
		for _, handlers := range []int{2, 8, 32} {
			for _, start := range []int{0, 50} {
				for _, luckyPercent := range []int{0, 10} {
					w := workload{handlers: handlers, keyOf: keyOf, ticks: 100 * backoffTicks}
					w.fails = func(n, tick int) bool { return tick >= start && draw(n, tick, 100) >= luckyPercent }
					_, limit := w.run(true)
					// The first failures could be bad records, and the lucky calls differ.
					limit += handlers + 2*limit*luckyPercent/100
					if _, got := w.run(false); got > limit {
						t.Errorf("%s, %d handlers, from tick %d, %d%% succeed: got %d dead letters, want at most %d",
							layout, handlers, start, luckyPercent, got, limit)
					}
				}
			}
		}
	}
}

func TestScatteredBadRecordsDelayNoOthers(t *testing.T) {
	seed := testseed.For(t)
	isBad := map[string]func(n int) bool{
		"every sixth": func(n int) bool { return n%6 == 0 },
		"one in 20":   func(n int) bool { return rand.New(rand.NewPCG(seed, uint64(n))).IntN(20) == 0 },
	}
	for pattern, isBad := range isBad {
		for _, handlers := range []int{8, 32} {
			w := workload{
				handlers: handlers, ticks: 10 * backoffTicks,
				keyOf: func(int) []byte { return nil }, fails: func(n, _ int) bool { return isBad(n) },
			}
			// The attempts of the bad records take up to three eighths of the handlers' time.
			want := w.ticks * handlers * 6 / 10
			if got, _ := w.run(false); got < want {
				t.Errorf("%s, %d handlers: handled %d records, want at least %d", pattern, handlers, got, want)
			}
		}
	}
}
