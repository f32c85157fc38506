package scenarios

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/pause"
)

// keyCall is a call on one key, with its result. An empty ID means that the key has no record.
type keyCall struct {
	blind bool   // a plain write
	saw   string // the ID that a read or a refusal returned, or that a stored request named
	value string // unique; empty unless the call was stored
	wrote string // the ID of value
}

// lastRecordModel has the ID of a key's last record as its state.
var lastRecordModel model[string, *keyCall] = func(last string, c *keyCall) (bool, string) {
	if c.value == "" {
		return c.saw == last, last
	}
	return c.blind || c.saw == last, c.wrote
}

// newUpdater returns a worker that reads a key, and writes to it on the condition that it is
// unchanged.
func (f *fixture) newUpdater(h *history[*keyCall], key string, b *world.Broker) func(*rand.Rand) bool {
	sdk, req := f.newClient(b), &v1.ProduceIfRequest{Topic: topic, Producer: "updater-of-" + key + "-at-" + b.Name}
	return func(rng *rand.Rand) bool {
		from := h.now()
		last, found, err := sdk.Get(f.within(callTimeout), topic, []byte(key))
		if err != nil {
			return false
		}
		h.end(from, okay, &keyCall{saw: last.ID})
		value := fmt.Sprint(rng.Uint64())
		req.Sequence++
		req.Records = []*v1.Record{{Key: text(key), Value: text(value)}}
		req.Condition = &v1.ProduceIfRequest_IfAbsent{IfAbsent: true}
		if found {
			req.Condition = &v1.ProduceIfRequest_IfLastId{IfLastId: last.ID}
		}
		from = h.now()
		res, e := f.sendUntilKnown(req, rng)
		switch {
		case e == nil:
			h.end(from, okay, &keyCall{saw: last.ID, value: value, wrote: res.GetIds()[0]})
		case e.Reason == v1.Reason_CONDITION_FAILED && e.Metadata["last_id"] != last.ID:
			h.end(from, conflict, &keyCall{saw: e.Metadata["last_id"]})
		case f.ctx.Err() == nil:
			f.t.Errorf("update %s: %v", key, e)
		}
		return e == nil
	}
}

// sendUntilKnown retries on random brokers. It ignores some responses, as if they were lost.
func (f *fixture) sendUntilKnown(req *v1.ProduceIfRequest, rng *rand.Rand) (*v1.ProduceIfResponse, *client.Error) {
	for ctx, all := f.within(world.Patience), f.Brokers(); ; {
		api := malachiv1connect.NewConditionalServiceClient(f.connectTo(all[rng.IntN(len(all))]))
		res, err := api.ProduceIf(f.newCallContext(rng), req)
		e := client.AsError("produce", err)
		known := e == nil || (!e.Temporary() && !e.OutcomeUnknown)
		if (known && rng.IntN(8) > 0) || pause.For(ctx, 50*time.Millisecond) != nil {
			return res, e
		}
	}
}

// checkStored requires that a key has exactly the acknowledged records, each after the one that it
// named. It fills in the IDs of plain writes.
func (f *fixture) checkStored(h *history[*keyCall], key string) {
	ids, before, last := map[string]string{}, map[string]string{}, "" // by value
	for r, err := range f.Client.History(f.within(world.Patience), topic, []byte(key), client.HistoryConfig{}) {
		f.must(err)
		if ids[string(r.Value)] != "" {
			f.t.Errorf("%s: %q is stored twice", key, r.Value)
		}
		ids[string(r.Value)], before[string(r.Value)], last = r.ID, last, r.ID
	}
	for _, op := range h.ops {
		c := op.Input.(*keyCall)
		if c.blind {
			c.saw, c.wrote = before[c.value], ids[c.value]
		}
		if c.value != "" && (c.wrote == "" || c.wrote != ids[c.value] || c.saw != before[c.value]) {
			f.t.Errorf("%s: %+v is stored as %q after %q", key, c, ids[c.value], before[c.value])
		}
		delete(ids, c.value)
	}
	if len(ids) > 0 {
		f.t.Errorf("%s: refused requests are stored: %v", key, ids)
	}
}

// Three clients compete for each of two keys, and a plain writer overwrites the second. Ranges are
// split and merged during the faults.
func TestConditionalAppendsAreLinearizable(t *testing.T) {
	inv.Covers(t, "INV-K2")
	simulate(t, setup{}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{KeyIndex: new(true)})
		f.createTopic(topic, 1, "")
		w, keys := f.newWorkers(), map[string]*history[*keyCall]{"first": {}, "second": {}}
		for key, h := range keys {
			for _, b := range f.Brokers() {
				w.start(f.newUpdater(h, key, b))
			}
		}
		w.start(func(rng *rand.Rand) bool {
			h, c := keys["second"], &keyCall{blind: true, value: fmt.Sprint(rng.Uint64())}
			from, record := h.now(), client.Record{Key: []byte("second"), Value: []byte(c.value)}
			f.report(f.Client.Produce(f.ctx, topic, record))
			h.end(from, okay, c)
			return false
		})
		ranges := int32(1)
		w.runFaults(f.pickPrimary, func() {
			ranges = 3 - ranges
			f.setRanges(topic, ranges)
		})
		for key, h := range keys {
			f.checkStored(h, key)
			if stored := h.count(func(c *keyCall) bool { return c.value != "" && !c.blind }); len(h.ops) <= 2*stored {
				f.t.Errorf("%v: the clients did not compete for %s", errNoFault, key)
			}
			lastRecordModel.require(f.scenario, key, h)
		}
	})
}

func TestLastRecordModelDetectsViolations(t *testing.T) {
	inv.Covers(t, "INV-H1")
	first := &keyCall{value: "a", wrote: "1"}
	lastRecordModel.expect(t, true, "update", sequence([]*keyCall{first, {saw: "1", value: "b", wrote: "2"}}, nil))
	lastRecordModel.expect(t, false, "lost update", sequence([]*keyCall{first, {value: "b", wrote: "2"}}, nil))
	lastRecordModel.expect(t, false, "stale refusal", sequence([]*keyCall{first, {saw: ""}}, nil))
}
