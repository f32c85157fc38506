package scenarios

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// logCall is an append of a unique value or, without one, a read of a prefix of the final log.
type logCall struct {
	value   string
	outcome outcome
	// position is the index of the value in the final log, or the length of the prefix.
	position int
	atTail   bool
}

// logModel has the length of a range as its state.
var logModel model[int, logCall] = func(length int, c logCall) (bool, int) {
	if c.value == "" {
		return c.position == length || (c.position < length && !c.atTail), length
	}
	return c.outcome != refused && c.position == length, length + 1
}

// placeAppends sets the positions of appends. It drops those that are neither acknowledged nor
// stored, since no read has seen them.
func placeAppends(h *history[logCall], final []string) *history[logCall] {
	placed := &history[logCall]{}
	for _, op := range h.ops {
		c := op.Input.(logCall)
		if c.value != "" {
			c.position = slices.Index(final, c.value)
		}
		if c.position >= 0 || c.outcome == okay {
			placed.ops = append(placed.ops, porcupine.Operation{Input: c, Call: op.Call, Return: op.Return})
		}
	}
	return placed
}

func (f *fixture) appendOnce(h *history[logCall], b *world.Broker, rng *rand.Rand) bool {
	value, from := fmt.Sprint(rng.Uint64()), h.now()
	res, err := malachiv1connect.NewProduceServiceClient(f.connectTo(b)).Produce(f.newCallContext(rng),
		&v1.ProduceRequest{Topic: topic, Records: []*v1.Record{{Key: text("k"), Value: text(value)}}})
	o := classify(err)
	if err == nil && res.GetResults()[0].GetError() != nil {
		f.t.Errorf("a call succeeded without its record: %v", res)
	} else if o != okay && o != unknown {
		o = refused
	}
	h.end(from, o, logCall{value: value, outcome: o})
	return o == okay
}

// logReader reads a range through one broker.
type logReader struct {
	api    malachiv1connect.FetchServiceClient
	cursor string
	values []string
}

// readToTail ends with an empty page at the tail. The reader has then seen the whole range at some
// time during that call.
func (r *logReader) readToTail(f *fixture, h *history[logCall]) error {
	for range 100 {
		from := h.now()
		page, err := r.api.Fetch(f.within(callTimeout), &v1.FetchRequest{
			Topic: topic, Cursor: r.cursor, Encoding: v1.Encoding_TEXT, WantAtTail: true, FailOnGap: true,
		})
		if err != nil {
			return err
		}
		for _, record := range page.GetRecords() {
			r.values = append(r.values, record.GetValue().GetText())
		}
		atTail := len(page.GetRecords()) == 0 && page.GetAtTail()
		h.end(from, okay, logCall{position: len(r.values), atTail: atTail})
		r.cursor = page.GetCursor()
		if atTail {
			return nil
		}
	}
	return fmt.Errorf("the tail is not reached after %d records", len(r.values))
}

// Acknowledged records appear in real-time order, and refused ones do not appear. A reader that
// reaches the tail has seen every record that was acknowledged before its request.
func TestAppendsAreLinearizable(t *testing.T) {
	inv.Covers(t, "INV-C13")
	simulate(t, setup{}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{SegmentMaxAge: durationpb.New(2 * time.Second)})
		f.createTopic(topic, 1, "")
		h, w := &history[logCall]{}, f.newWorkers()
		var readers []*logReader
		for _, b := range f.Brokers() {
			for range 2 {
				w.start(func(rng *rand.Rand) bool { return f.appendOnce(h, b, rng) })
			}
			api := malachiv1connect.NewFetchServiceClient(f.connectTo(b))
			live := &logReader{api: api}
			readers = append(readers, live, &logReader{api: api})
			w.start(func(*rand.Rand) bool {
				_ = live.readToTail(f, h) // the next round retries
				return false
			})
		}
		w.runFaults(f.pickPrimary)
		var final []string
		for _, r := range readers {
			f.await("everything is read", func() error { return r.readToTail(f, h) })
			if len(r.values) < len(final) || !slices.Equal(r.values[:len(final)], final) {
				f.t.Fatalf("readers disagree:\n%v\n%v", final, r.values)
			}
			final = r.values
		}
		if h.count(func(c logCall) bool { return c.atTail }) < 50 ||
			len(f.listSegments(topic, v1.Segment_SEALED)) < 4 ||
			h.count(func(c logCall) bool { return c.outcome == unknown }) == 0 {
			f.t.Error(errNoFault)
		}
		logModel.require(f.scenario, "the range", placeAppends(h, final))
	})
}

func TestLogModelDetectsViolations(t *testing.T) {
	inv.Covers(t, "INV-H1")
	a, b := logCall{value: "a", outcome: okay}, logCall{value: "b", outcome: okay}
	maybe := logCall{value: "a", outcome: unknown}
	tail := func(n int) logCall { return logCall{position: n, atTail: true} }
	for name, c := range map[string]struct {
		legal bool
		calls []logCall
		final []string
	}{
		"in order":               {true, []logCall{a, tail(1), b, {position: 1}}, []string{"a", "b"}},
		"unknown, stored late":   {true, []logCall{maybe, b, tail(1)}, []string{"b", "a"}},
		"unknown, not stored":    {true, []logCall{maybe, b}, []string{"b"}},
		"lost":                   {false, []logCall{a, b}, []string{"b"}},
		"swapped":                {false, []logCall{a, b}, []string{"b", "a"}},
		"stored twice":           {false, []logCall{a, tail(2)}, []string{"a", "a"}},
		"altered":                {false, []logCall{a}, []string{"c"}},
		"refused, but stored":    {false, []logCall{{value: "a", outcome: refused}}, []string{"a"}},
		"the tail lacks one":     {false, []logCall{a, tail(0)}, []string{"a"}},
		"read before it is sent": {false, []logCall{{position: 1}, a}, []string{"a"}},
	} {
		h := sequence(c.calls, func(c logCall) bool { return c.outcome == unknown })
		logModel.expect(t, c.legal, name, placeAppends(h, c.final))
	}
}
