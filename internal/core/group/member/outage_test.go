package member

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testseed"
)

// A workload is an endless backlog in virtual time. Each attempt takes a tick.
type workload struct {
	handlers int
	attempts int
	keyOf    func(record int) []byte
	fails    func(record, tick int) bool
	ticks    int
}

const backoffTicks = 100

var poolSizes = []int{1, 2, 4, 8, 32}

// run returns the number of dead letters up to each tick. With keepsAll, each backoff keeps its
// handler and its key's backlog, as if the handler had retried by itself.
func (w workload) run(keepsAll bool) (deadBy []int) {
	type attempts struct{ record, made int }
	c, records, dead := newScheduler(w.handlers), 0, 0
	running, retries := []*Task(nil), map[int][]*Task{}
	for tick := range w.ticks {
		for _, t := range running {
			a := t.Job.(*attempts)
			a.made++
			switch {
			case !w.fails(a.record, tick):
				c.finish(t)
			case a.made == w.attempts:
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
			if t.RepeatsBackoff {
				c.backOff(t)
				retries[tick+1+backoffTicks] = append(retries[tick+1+backoffTicks], t)
			} else {
				running = append(running, t)
			}
		}
		deadBy = append(deadBy, dead)
	}
	return deadBy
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
		for _, handlers := range poolSizes {
			for _, start := range []int{0, 50} {
				for _, c := range []struct{ attempts, luckyPercent int }{{2, 0}, {3, 0}, {10, 0}, {3, 10}} {
					luckyPercent := c.luckyPercent
					w := workload{handlers: handlers, attempts: c.attempts, keyOf: keyOf, ticks: 100 * backoffTicks}
					w.fails = func(n, tick int) bool { return tick >= start && draw(n, tick, 100) >= luckyPercent }
					limits := w.run(true)
					// The outage could end at any tick.
					for tick, got := range w.run(false) {
						limit := limits[tick]
						if luckyPercent > 0 {
							// Lucky calls differ, and can clear suspects.
							// Only the total is stable.
							limit = limits[w.ticks-1]
							limit += outageLead - 1 + handlers + 2*limit*luckyPercent/100
						}
						if got > limit {
							t.Fatalf("%s, %d handlers, from tick %d, %+v: got %d dead letters by tick %d, "+
								"want at most %d", layout, handlers, start, c, got, tick, limit)
						}
					}
				}
			}
		}
	}
}

func TestAllHandlersWorkAgainAfterAnOutage(t *testing.T) {
	for _, handlers := range poolSizes {
		for _, attempts := range []int{2, 3, 10} {
			for _, end := range []int{10, 5*backoffTicks + 10} {
				// The suspects take turns, and each needs one more backoff at most.
				w := workload{handlers: handlers, attempts: attempts, ticks: end + (outageLead+2)*backoffTicks}
				w.keyOf = func(n int) []byte { return fmt.Append(nil, n) }
				busy := 0
				w.fails = func(_, tick int) bool {
					if tick == w.ticks-1 {
						busy++
					}
					return tick < end
				}
				w.run(false)
				if busy != handlers {
					t.Errorf("%d attempts, outage until tick %d: got %d busy handlers, want %d",
						attempts, end, busy, handlers)
				}
			}
		}
	}
}

func TestScatteredBadRecordsDelayNoOthers(t *testing.T) {
	// The draws are fixed, because a rare one does look like an outage.
	oneIn := func(n int) func(int) bool {
		return func(record int) bool { return rand.New(rand.NewPCG(1, uint64(record))).IntN(n) == 0 }
	}
	patterns := map[string]func(record int) bool{
		"every third":      func(n int) bool { return n%3 == 0 },
		"seven in a row":   func(n int) bool { return n%50 < 7 },
		"one in 10, drawn": oneIn(10),
		"one in 20, drawn": oneIn(20),
	}
	for pattern, isBad := range patterns {
		for _, handlers := range poolSizes {
			for _, attempts := range []int{3, 10} {
				// The run is too short to fill the window.
				w := workload{handlers: handlers, attempts: attempts, ticks: maxWindow / handlers}
				w.keyOf = func(int) []byte { return nil }
				made := 0
				w.fails = func(n, _ int) bool {
					made++
					return isBad(n)
				}
				w.run(false)
				if want := (w.ticks - 1) * handlers; made != want {
					t.Errorf("%s, %d handlers, %d attempts each: made %d attempts, want %d with no idle handler",
						pattern, handlers, attempts, made, want)
				}
			}
		}
	}
}
