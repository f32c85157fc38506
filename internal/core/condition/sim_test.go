package condition

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

// The empty key must not be confused with a missing one.
var keys = []string{"a", ""}

// world is the lineage of two keys. Only the last segment has a quorum, but the primaries of the
// others do not know that, and go on appending.
type world struct {
	*rand.Rand
	t        *testing.T
	seed     uint64
	segments []*segment
	table    *producers.Table    // of the committed log
	ids      map[string][]string // of the committed records by key, after "" for no record
	requests []*request
	attempts []*attempt
	clock    storage.Time
	decoder  batch.Decoder
	reached  map[string]int
}

type segment struct {
	Segment
	committed storage.End // as far as its primary knows
	entries   []entry
	durable   int // entries that are committed
	table     *producers.Table
	checks    Checks
}

type entry struct {
	header  batch.Header
	data    []byte
	request *request // nil for a plain append
}

type request struct {
	key, lastID     string
	data            []byte
	stored, refused bool
}

// attempt is one copy of a request at one primary.
type attempt struct {
	*request
	at        *segment
	firstSeen int // index in ids of the key's last record when it was sent
	check     *Check
	history   *History
	mustRead  bool
}

func TestConditionalAppendSimulation(t *testing.T) {
	inv.Covers(t, "INV-K2")
	reached := map[string]int{}
	for seed := range uint64(1500) {
		w := &world{
			Rand: rand.New(rand.NewPCG(seed, 0)), t: t, seed: seed, table: producers.NewTable(), reached: reached,
			ids: map[string][]string{keys[0]: {""}, keys[1]: {""}}, segments: []*segment{{table: producers.NewTable()}},
		}
		for range 300 {
			w.act()
		}
		w.finishUnderLoad()
	}
	for _, event := range []string{"stored", "refused", "duplicate", "history", "long search", "deposed"} {
		if reached[event] < 100 {
			t.Errorf("the simulation rarely reaches %q: %v", event, reached)
		}
	}
}

func (w *world) require(ok bool, format string, args ...any) {
	if !ok {
		w.t.Fatalf("seed %d: %s", w.seed, fmt.Sprintf(format, args...))
	}
}

func (w *world) current() *segment { return w.segments[len(w.segments)-1] }

func (w *world) act() {
	at := w.segments[max(0, len(w.segments)-1-w.IntN(5)/4)]
	switch n := w.IntN(100); {
	case n < 2:
		w.failOver()
	case n < 14:
		w.commit()
	case n < 17:
		w.appendPlain(at, []byte(keys[w.IntN(2)]), []byte("other"), []byte(keys[w.IntN(2)]))
	case n < 20:
		for range 1 + w.IntN(4)/3*maxReads {
			w.appendPlain(at, []byte("other"), nil)
		}
	case n < 25:
		r := &request{key: keys[w.IntN(2)]}
		if ids := w.ids[r.key]; w.IntN(4) > 0 {
			r.lastID = ids[max(0, len(ids)-1-w.IntN(5)/4)]
		}
		w.requests = append(w.requests, r)
		r.data = w.build(storage.ProducerID{byte(len(w.requests))},
			slices.Repeat([][]byte{[]byte(r.key)}, 1+w.IntN(2)))
		w.send(r, at)
	case n < 29 && len(w.requests) > 0: // a retry, or a delayed copy
		w.send(w.requests[max(0, len(w.requests)-1-w.IntN(4))], at)
	case len(w.attempts) == 0:
	case n < 31: // a call ends while its batch waits for the producer table
		if a := w.attempts[w.IntN(len(w.attempts))]; a.check != nil {
			a.at.checks.End(a.check)
		}
	default:
		if i := w.IntN(len(w.attempts)); w.step(w.attempts[i]) {
			w.attempts = slices.Delete(w.attempts, i, i+1)
		}
	}
}

// finishUnderLoad requires attempts to end although other keys are written between all their steps.
func (w *world) finishUnderLoad() {
	s := w.current()
	for _, a := range w.attempts {
		for left := 2*len(s.entries) + 4*maxReads; a.at == s && !w.step(a); left-- {
			w.require(left > 0, "an attempt starves")
			for s.durable < len(s.entries) {
				w.commit()
			}
			w.appendPlain(s, []byte("other"), nil)
		}
	}
	w.require(s.checks.byPosition == nil, "appends are still watched after the last check")
}

func (w *world) send(r *request, at *segment) {
	w.attempts = append(w.attempts, &attempt{request: r, at: at, firstSeen: len(w.ids[r.key]) - 1})
}

func (w *world) build(producer storage.ProducerID, keys [][]byte) []byte {
	var b batch.Builder
	for _, key := range keys {
		err := b.Add(&batch.Record{Key: key, Tombstone: w.IntN(3) == 0}, 0)
		w.require(err == nil, "%v", err)
	}
	data, err := b.Build(nil, batch.Options{Producer: producer})
	w.require(err == nil, "%v", err)
	return data
}

func (w *world) appendPlain(s *segment, keys ...[]byte) {
	w.append(s, w.build(storage.ProducerID{}, keys[:1+w.IntN(len(keys))]), nil, nil)
}

// append is what a primary does under its lock. It reports whether the batch was admitted.
func (w *world) append(s *segment, data []byte, r *request, c *Check) bool {
	h, _ := batch.ParseHeader(data)
	if !s.checks.Admit(c, s.table, &h) {
		return false
	}
	if verdict, _ := s.table.Classify(&h); verdict != producers.New {
		w.reached["duplicate"]++
		return true
	}
	w.clock++
	batch.Stamp(data, s.Next, w.clock, storage.Slice{})
	h, _ = batch.ParseHeader(data)
	s.entries, s.Next = append(s.entries, entry{h, data, r}), h.End().Next()
	s.table.Record(storage.RangeID{}, &h)
	s.checks.Record(c, &h, data)
	return true
}

// commit commits some batches of the current segment, and checks their conditions.
func (w *world) commit() {
	s := w.current()
	for range w.IntN(len(s.entries) - s.durable + 1) {
		e := s.entries[s.durable]
		s.durable, s.committed = s.durable+1, e.header.End()
		w.table.Record(storage.RangeID{}, &e.header)
		if r := e.request; r != nil {
			w.require(r.lastID == w.lastID(r.key), "a request for %q is stored after %q", r.lastID, w.lastID(r.key))
			w.require(!r.refused && !r.stored, "a request is stored twice, or after its refusal")
			r.stored = true
			w.reached["stored"]++
		}
		w.decoder.Open(e.data)
		for r := new(batch.Record); w.decoder.Next(r); {
			if r.Key != nil {
				w.ids[string(r.Key)] = append(w.ids[string(r.Key)], w.decoder.ID(r))
			}
		}
	}
}

func (w *world) lastID(key string) string { return w.ids[key][len(w.ids[key])-1] }

// failOver seals the current segment with some of its uncommitted batches. After a split or merge,
// offsets start again.
func (w *world) failOver() {
	s := w.current()
	known := s.committed
	w.commit()
	base := s.committed.Next() * storage.Offset(w.IntN(2))
	s.committed = known
	w.segments = append(w.segments, &segment{
		Segment: Segment{Base: base, Next: base}, committed: storage.EndBefore(base),
		table: producers.Join(storage.Slice{}, w.table),
	})
}

// step advances an attempt, and reports whether it has ended.
func (w *world) step(a *attempt) (ended bool) {
	s, c := a.at, a.check
	switch {
	case a.mustRead:
		a.history.LastID, a.mustRead = w.lastID(a.key), false
		w.reached["history"]++
		return false
	case c == nil:
		state := s.Segment
		for _, e := range s.entries[max(0, len(s.entries)-w.IntN(6)):] {
			state.Tail = append(state.Tail, e.data)
		}
		a.check = s.checks.Begin(Condition{Key: []byte(a.key), LastID: a.lastID, History: a.history}, state)
		w.require(a.check.ExamineTail(&w.decoder) == nil, "the tail does not end where the search starts")
		return false
	}
	switch c.Next(s.committed) {
	case Search:
		i := slices.IndexFunc(s.entries, func(e entry) bool { return e.header.End().Holds(c.Unread.Next()) })
		if i < s.durable {
			w.require(c.Examine(&w.decoder, s.entries[i].data) == nil, "the search failed")
		}
		ended = i >= s.durable && s != w.current()
	case Submit:
		if c.Unread.Len() > 0 {
			w.reached["long search"]++
		}
		ended = w.append(s, slices.Clone(a.data), a.request, c)
	case AskForHistory:
		a.check, a.history, a.mustRead = nil, &History{End: s.committed}, true
	case AwaitCommit:
		ended = s != w.current()
	case ConfirmQuorum:
		if ended = s != w.current(); ended {
			w.reached["deposed"]++
		} else {
			c.MarkQuorumConfirmed()
		}
	case Refuse:
		w.require(!a.stored, "a stored request is refused")
		w.require(c.LastID() != a.lastID && slices.Contains(w.ids[a.key][a.firstSeen:], c.LastID()),
			"a refusal names %q, which was not the last record during the call", c.LastID())
		a.refused, ended = true, true
		w.reached["refused"]++
	}
	if ended {
		s.checks.End(c)
	}
	return ended
}
