package linear

import (
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc64"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testcluster"
	"github.com/malachilog/malachi/internal/testwait"
)

// logState is the record count and ordered contents of one range.
type logState struct {
	tail int
	hash uint64
}

var table = crc64.MakeTable(crc64.ECMA)

// with returns the state after appending a record.
func (s logState) with(value string) logState {
	var b [8]byte
	binary.LittleEndian.PutUint64(b[:], s.hash)
	return logState{s.tail + 1, crc64.Update(crc64.Checksum(b[:], table), table, []byte(value))}
}

// logCall is an append of one unique value or, without a value, a read of the whole range.
type logCall struct{ value string }

// logResult is the result of a logCall.
type logResult struct {
	outcome outcome
	// at is the record's index in the final log, or -1 if it is absent.
	at int
	// read is the observed state: the whole range, or a prefix if more is set.
	read logState
	more bool
}

// logModel is the sequential specification of one range.
var logModel = porcupine.Model{
	Init:  func() any { return logState{} },
	Equal: func(a, b any) bool { return a.(logState) == b.(logState) },
	Step: func(state, input, output any) (bool, any) {
		s, c, a := state.(logState), input.(logCall), output.(logResult)
		switch {
		case c.value != "":
		case a.more: // the test checks separately that it is a prefix
			return a.read.tail <= s.tail, s
		default:
			return a.read == s, s
		}
		if a.outcome == refused || a.at != s.tail {
			return false, s
		}
		return true, s.with(c.value)
	},
	DescribeOperation: func(input, output any) string { return fmt.Sprintf("%+v -> %+v", input, output) },
}

// placed annotates each append with its index in the final log. It drops unacknowledged appends
// that are absent, since no read can have observed them.
func placed(ops []porcupine.Operation, final []string) []porcupine.Operation {
	at := map[string]int{}
	for i, v := range final {
		at[v] = i
	}
	var out []porcupine.Operation
	for _, op := range ops {
		if c := op.Input.(logCall); c.value != "" {
			a := op.Output.(logResult)
			var ok bool
			if a.at, ok = at[c.value]; !ok {
				a.at = -1
			}
			if !ok && a.outcome != okay {
				continue
			}
			op.Output = a
		}
		out = append(out, op)
	}
	return out
}

// logHistory is what the workers have seen of the one range of a topic.
type logHistory struct {
	c     *cluster
	topic string

	mu       sync.Mutex
	ops      []porcupine.Operation
	outcomes map[outcome]int
	whys     map[string]int
	reads    int
	seen     map[string][]string // what each reader has read
}

// append appends one record through a broker.
func (h *logHistory) append(ctx context.Context, n *node, r *rand.Rand, value string) bool {
	wait := 4 * time.Second
	if r.IntN(40) == 0 { // cancel the call, possibly in flight
		wait = time.Duration(r.IntN(3000)) * time.Microsecond
	}
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	from := h.c.now()
	res, err := n.produce.Produce(ctx, &v1.ProduceRequest{Topic: h.topic, Records: []*v1.Record{{
		Key: &v1.Payload{Form: &v1.Payload_Text{Text: "k"}}, Value: &v1.Payload{Form: &v1.Payload_Text{Text: value}},
	}}})
	to := h.c.now()
	out := outcomeOf(err)
	why := ""
	if out != okay {
		why = client.AsError("append", err).Error()
	}
	if out != okay && out != unknown {
		out = refused
	}
	if err == nil {
		if e := res.GetResults()[0].GetError(); e != nil {
			if out, why = refused, e.GetDetail().GetReason().String(); e.GetDetail().GetOutcomeUnknown() {
				out = unknown
			}
		}
	}
	if out == unknown {
		to = math.MaxInt64
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.outcomes[out]++
	if i := strings.IndexByte(why, ':'); i > 0 {
		why = why[:min(len(why), 60)]
	}
	h.whys[why]++
	h.ops = append(h.ops, porcupine.Operation{
		Input: logCall{value}, Output: logResult{outcome: out}, Call: from, Return: to,
	})
	return out == okay
}

// reader reads sequentially through one broker.
type reader struct {
	h      *logHistory
	n      *node
	name   string
	cursor string
	read   []string
	state  logState
}

// step reads one page. If it is empty and the server says that there was no more, the reader has
// seen the whole range at some time during this call.
func (r *reader) step(ctx context.Context) (atTail bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, 4*time.Second)
	defer cancel()
	from := r.h.c.now()
	res, err := r.n.fetch.Fetch(ctx, &v1.FetchRequest{
		Topic: r.h.topic, Cursor: r.cursor, MaxRecords: 200, Encoding: v1.Encoding_TEXT, WantAtTail: true,
		FailOnGap: true,
	})
	to := r.h.c.now()
	if err != nil {
		return false, err
	}
	for _, rec := range res.GetRecords() {
		v := rec.GetValue().GetText()
		r.read = append(r.read, v)
		r.state = r.state.with(v)
	}
	r.cursor = res.GetCursor()
	r.h.mu.Lock()
	defer r.h.mu.Unlock()
	r.h.seen[r.name] = r.read
	atTail = len(res.GetRecords()) == 0 && res.GetAtTail()
	if atTail {
		r.h.reads++
	}
	r.h.ops = append(r.h.ops, porcupine.Operation{
		Input: logCall{}, Output: logResult{read: r.state, more: !atTail}, Call: from, Return: to,
	})
	return atTail, nil
}

// readAll reads the entire range through one broker.
func (h *logHistory) readAll(n *node, name string) []string {
	h.c.t.Helper()
	r := &reader{h: h, n: n, name: name}
	testwait.Until(h.c.t, "everything is read", func() bool {
		atTail, _ := r.step(h.c.t.Context()) // the next step retries
		return atTail
	})
	return r.read
}

// primary is the broker that serves the range's open segment, and how many segments there are.
func (h *logHistory) primary() (n *node, segments int) {
	for _, asked := range h.c.nodes {
		ctx, cancel := context.WithTimeout(h.c.t.Context(), 2*time.Second)
		res, err := asked.admin.ListSegments(ctx, &v1.ListSegmentsRequest{Topic: h.topic})
		cancel()
		if err != nil {
			continue
		}
		segments = len(res.GetSegments())
		if segments == 0 || res.GetSegments()[segments-1].GetState() != v1.Segment_OPEN {
			return nil, segments
		}
		for _, n := range h.c.nodes {
			if n.ID == res.GetSegments()[segments-1].GetReplicas()[0] {
				return n, segments
			}
		}
	}
	return nil, segments
}

// Acknowledged records must appear in real-time order, and rejected records must not appear. A
// reader that reaches the tail must have seen every record acknowledged before its request.
// Segments roll every second, and the primary is stopped twice.
func TestAppendsAreLinearizable(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-C13", "INV-H1")
	c := newCluster(t)
	c.create("log")
	testcluster.Call(t, c.nodes[0].admin.UpdatePolicy, &v1.UpdatePolicyRequest{
		Name: "default", Settings: &v1.PolicySettings{SegmentMaxAge: durationpb.New(time.Second)},
	})
	h := &logHistory{
		c: c, topic: "log", outcomes: map[outcome]int{}, whys: map[string]int{}, seen: map[string][]string{},
	}
	w := c.workers()
	for i := range 2 * brokers {
		r, calls := rand.New(rand.NewPCG(c.rand.Uint64(), 0)), 0
		n := c.nodes[i%brokers]
		w.every(10*time.Millisecond, func() {
			if c.now()/int64(100*time.Millisecond)%3 == 2 { // in bursts, so that readers get to the tail
				return
			}
			calls++
			if h.append(w.ctx, n, r, fmt.Sprintf("%d.%d", i, calls)) {
				w.done.Add(1)
			}
		})
	}
	for i, n := range c.nodes {
		r := &reader{h: h, n: n, name: fmt.Sprintf("reader %d", i)}
		w.every(20*time.Millisecond, func() {
			_, _ = r.step(w.ctx) // the next step retries
		})
	}
	for range 2 {
		c.more(w, 100)
		var n *node
		testwait.Until(c.t, "the range is served", func() bool { n, _ = h.primary(); return n != nil })
		n.Stop()
		c.more(w, 100)
		n.Start()
	}
	c.more(w, 150)
	testwait.Until(c.t, "four segments exist", func() bool { _, n := h.primary(); return n >= 4 })
	w.stop()
	// Every reader must have seen a prefix of the final log. Tail reads are checked by the model.
	var final []string
	for i, n := range c.nodes {
		final = h.readAll(n, fmt.Sprintf("last %d", i))
	}
	t.Logf("%d records, %d reads at the tail, per outcome %v: %v", len(final), h.reads, h.outcomes, h.whys)
	if h.reads < 10 || h.outcomes[okay] < 400 || h.outcomes[refused] == 0 {
		t.Error("insufficient coverage: too few calls of some kind")
	}
	for name, read := range h.seen {
		if len(read) > len(final) || !slices.Equal(read, final[:len(read)]) {
			t.Errorf("%s did not read a prefix of the log", name)
		}
	}
	for i, v := range slices.Sorted(slices.Values(final)) {
		if sorted := slices.Sorted(slices.Values(final)); i > 0 && sorted[i-1] == v {
			t.Errorf("record %s is there twice", v)
		}
	}
	history := placed(h.ops, final)
	checkHistory(t, logModel, history, porcupine.Ok)
	h.controls(t, history, final)
}

// controls corrupts the history in ways that the checker must detect.
func (h *logHistory) controls(t *testing.T, history []porcupine.Operation, final []string) {
	acked := map[string]porcupine.Operation{}
	for _, op := range history {
		if c := op.Input.(logCall); c.value != "" && op.Output.(logResult).outcome == okay {
			acked[c.value] = op
		}
	}
	middle := len(final) / 2
	for acked[final[middle]].Return == 0 {
		middle++
	}
	t.Run("an acknowledged record is lost", func(t *testing.T) {
		checkHistory(t, logModel, placed(h.appends(), slices.Delete(slices.Clone(final), middle, middle+1)),
			porcupine.Illegal)
	})
	t.Run("two records are swapped", func(t *testing.T) {
		for i := middle; i < len(final); i++ {
			for j := i + 1; j < len(final); j++ {
				a, b := acked[final[i]], acked[final[j]]
				if a.Return == 0 || b.Return == 0 || a.Return >= b.Call {
					continue
				}
				swapped := slices.Clone(final)
				swapped[i], swapped[j] = swapped[j], swapped[i]
				checkHistory(t, logModel, placed(h.appends(), swapped), porcupine.Illegal)
				return
			}
		}
		t.Fatal("this history has no two sequential calls")
	})
	t.Run("a byte is flipped", func(t *testing.T) {
		spoiled := slices.Clone(history)
		for i, op := range spoiled {
			if a := op.Output.(logResult); a.read.tail > 0 && !a.more {
				a.read.hash ^= 1
				spoiled[i].Output = a
				checkHistory(t, logModel, spoiled, porcupine.Illegal)
				return
			}
		}
		t.Fatal("nothing was read")
	})
	t.Run("a reader at the tail misses the last record", func(t *testing.T) {
		states := []logState{{}}
		for _, v := range final {
			states = append(states, states[len(states)-1].with(v))
		}
		spoiled := slices.Clone(history)
		for i, op := range slices.Backward(spoiled) {
			a := op.Output.(logResult)
			if a.read.tail == 0 || a.more || acked[final[a.read.tail-1]].Return == 0 ||
				acked[final[a.read.tail-1]].Return >= op.Call {
				continue
			}
			a.read = states[a.read.tail-1]
			spoiled[i].Output = a
			checkHistory(t, logModel, spoiled, porcupine.Illegal)
			return
		}
		t.Fatal("no reader reached the tail")
	})
	t.Run("a refused record is there", func(t *testing.T) {
		spoiled := slices.Clone(history)
		for i, op := range spoiled {
			if op.Input.(logCall).value == final[middle] {
				spoiled[i].Output = logResult{outcome: refused, at: middle}
			}
		}
		checkHistory(t, logModel, spoiled, porcupine.Illegal)
	})
}

// appends returns the history without its reads.
func (h *logHistory) appends() []porcupine.Operation {
	return slices.DeleteFunc(slices.Clone(h.ops), func(op porcupine.Operation) bool {
		return op.Input.(logCall).value == ""
	})
}

func TestLogModelDetectsViolations(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-H1")
	add := func(from, to int64, value string, o outcome) porcupine.Operation {
		return porcupine.Operation{Input: logCall{value}, Output: logResult{outcome: o}, Call: from, Return: to}
	}
	read := func(from, to int64, values ...string) porcupine.Operation {
		var s logState
		for _, v := range values {
			s = s.with(v)
		}
		return porcupine.Operation{Input: logCall{}, Output: logResult{read: s}, Call: from, Return: to}
	}
	page := func(from, to int64, values ...string) porcupine.Operation {
		op := read(from, to, values...)
		a := op.Output.(logResult)
		a.more = true
		op.Output = a
		return op
	}
	const never = math.MaxInt64
	for _, c := range []struct {
		name  string
		want  porcupine.CheckResult
		final []string
		ops   []porcupine.Operation
	}{
		{
			"in order", porcupine.Ok, []string{"a", "b"},
			[]porcupine.Operation{add(1, 2, "a", okay), read(3, 4, "a"), add(5, 6, "b", okay)},
		},
		{
			"beside one another, in either order",
			porcupine.Ok, []string{"b", "a"}, []porcupine.Operation{add(1, 5, "a", okay), add(2, 4, "b", okay)},
		},
		{
			"unknown, and there", porcupine.Ok, []string{"b", "a"},
			[]porcupine.Operation{add(1, never, "a", unknown), add(3, 4, "b", okay), read(5, 6, "b")},
		},
		{
			"unknown, and not there",
			porcupine.Ok, []string{"b"}, []porcupine.Operation{add(1, never, "a", unknown), add(3, 4, "b", okay)},
		},
		{"lost", porcupine.Illegal, []string{"b"}, []porcupine.Operation{add(1, 2, "a", okay), add(3, 4, "b", okay)}},
		{
			"swapped", porcupine.Illegal, []string{"b", "a"},
			[]porcupine.Operation{add(1, 2, "a", okay), add(3, 4, "b", okay)},
		},
		{"refused, and there", porcupine.Illegal, []string{"a"}, []porcupine.Operation{add(1, 2, "a", refused)}},
		{
			"a reader at the tail misses one",
			porcupine.Illegal, []string{"a"}, []porcupine.Operation{add(1, 2, "a", okay), read(3, 4)},
		},
		{
			"seen, then gone", porcupine.Illegal, []string{"b"},
			[]porcupine.Operation{add(1, never, "a", unknown), read(3, 4, "a"), add(5, 6, "b", okay)},
		},
		{
			"a page of more", porcupine.Ok, []string{"a", "b"},
			[]porcupine.Operation{add(1, 2, "a", okay), add(3, 4, "b", okay), page(5, 6, "a")},
		},
		{
			"a page before it was sent",
			porcupine.Illegal, []string{"a"}, []porcupine.Operation{page(1, 2, "a"), add(3, 4, "a", okay)},
		},
		{
			"read before it was sent",
			porcupine.Illegal, []string{"a"}, []porcupine.Operation{read(1, 2, "a"), add(3, 4, "a", okay)},
		},
	} {
		t.Run(c.name, func(t *testing.T) { checkHistory(t, logModel, placed(c.ops, c.final), c.want) })
	}
}
