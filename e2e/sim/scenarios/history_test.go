package scenarios

import (
	"context"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// outcome is what a client knows of a call.
type outcome string

const (
	okay     outcome = "okay"
	refused  outcome = "refused" // definitely not applied
	unknown  outcome = "unknown" // possibly applied, now or later
	notFound outcome = "not found"
	exists   outcome = "exists"
	conflict outcome = "conflict" // the topic has another version
)

// never is when a call with an unknown outcome returns.
const never = math.MaxInt64

// classify classifies an error as a client must.
func classify(err error) outcome {
	switch e := client.AsError("call", err); {
	case e == nil:
		return okay
	case e.OutcomeUnknown:
		return unknown
	case e.Reason == v1.Reason_TOPIC_NOT_FOUND:
		return notFound
	case e.Reason == v1.Reason_TOPIC_EXISTS:
		return exists
	case e.Reason == v1.Reason_CONFLICT:
		return conflict
	}
	return refused
}

// newCallContext sometimes cancels a call in flight.
func (s *scenario) newCallContext(rng *rand.Rand) context.Context {
	if rng.IntN(30) == 0 {
		return s.within(time.Duration(rng.IntN(3e6)))
	}
	return s.within(callTimeout)
}

// history records calls with their results, for one object. It is safe for concurrent use. Its
// clock counts events, because simulated time does not pass between many of them.
type history[Call any] struct {
	clock atomic.Int64
	mu    sync.Mutex
	ops   []porcupine.Operation
}

func (h *history[Call]) now() int64 { return h.clock.Add(1) }

func (h *history[Call]) add(from, to int64, c Call) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.ops = append(h.ops, porcupine.Operation{Input: c, Call: from, Return: to})
}

// end adds a call that has just returned.
func (h *history[Call]) end(from int64, o outcome, c Call) {
	if o == unknown {
		h.add(from, never, c)
	} else {
		h.add(from, h.now(), c)
	}
}

func (h *history[Call]) count(match func(Call) bool) (n int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, op := range h.ops {
		if match(op.Input.(Call)) {
			n++
		}
	}
	return n
}

// model is the sequential specification of an object, whose first state is the zero value.
type model[State comparable, Call any] func(State, Call) (possible bool, next State)

// check returns whether some order explains the calls, and otherwise the end of the longest order
// and the calls that could follow it.
func (m model[State, Call]) check(h *history[Call]) (result porcupine.CheckResult, clues []porcupine.Operation) {
	result, info := porcupine.CheckOperationsVerbose(porcupine.Model{
		Init: func() any { return *new(State) },
		Step: func(state, call, _ any) (bool, any) { return m(state.(State), call.(Call)) },
	}, h.ops, testwait.Limit)
	if result != porcupine.Illegal {
		return result, nil
	}
	var longest []int
	for _, order := range info.PartialLinearizations()[0] {
		if len(order) > len(longest) {
			longest = order
		}
	}
	for _, i := range longest[max(0, len(longest)-8):] {
		clues = append(clues, h.ops[i])
	}
	for i, op := range h.ops {
		if len(clues) < 16 && !slices.Contains(longest, i) {
			clues = append(clues, op)
		}
	}
	return result, clues
}

// require fails the scenario unless a finished history is linearizable.
func (m model[State, Call]) require(s *scenario, name string, h *history[Call]) {
	s.afterwards = append(s.afterwards, func(t *testing.T) {
		if result, clues := m.check(h); result != porcupine.Ok {
			t.Errorf("the linearizability of %d calls on %s: %s", len(h.ops), name, result)
			for _, op := range clues {
				t.Logf("[%d, %d] %+v", op.Call, op.Return, op.Input)
			}
		}
	})
}

// sequence returns a history in which no calls overlap, except those that are pending.
func sequence[Call any](calls []Call, isPending func(Call) bool) *history[Call] {
	h := &history[Call]{}
	for _, c := range calls {
		if isPending != nil && isPending(c) {
			h.end(h.now(), unknown, c)
		} else {
			h.end(h.now(), okay, c)
		}
	}
	return h
}

// expect checks the model itself.
func (m model[State, Call]) expect(t *testing.T, legal bool, name string, h *history[Call]) {
	t.Helper()
	if result, _ := m.check(h); (result == porcupine.Ok) != legal {
		t.Errorf("%s: the result is %s", name, result)
	}
}
