package sim

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

var conditionCheck = operation{functions: `replica/conditional\.`, waits: 8}

// attempt is a conditional append of two records, and its result.
type attempt struct {
	key, value string
	after      string // the ID in its condition
	ids        []string
	err        error
}

// chainConditions is an exercise in which conditional appends race with plain writes and events.
// Each one that succeeds must directly follow the record that it names.
func (r *run) chainConditions(s step) string {
	r.heal(nil)
	t, remove := r.createOwn(number(s[1]), &v1.PolicySettings{KeyIndex: new(true)})
	defer remove()
	events := "none seal seal seal flush " + r.choose("crash fail-over seal seal")
	if isElastic(t) {
		events += " reshape reshape"
	}
	for range 10 {
		key := pick(r.rng, keys)
		known := append([]string{""}, listIDs(r.readHistory(t, key))...)
		release := r.holdBriefly(conditionCheck, 20*time.Millisecond)
		var writers sync.WaitGroup
		startSoon := func(write func()) {
			delay := time.Duration(r.rng.Int64N(int64(time.Millisecond << r.rng.IntN(4))))
			writers.Go(func() {
				r.world.Sleep(delay)
				write()
			})
		}
		last := known[len(known)-1]
		attempts := []*attempt{{after: last}, {after: last}, {after: pick(r.rng, known)}}
		for _, a := range attempts {
			a.key, a.value = key, r.newValue()
			startSoon(func() {
				record := client.Record{Key: []byte(key), Value: []byte(a.value)}
				a.ids, a.err = r.client.ProduceIf(r.newContext(), t.Name, client.IfLast(a.after), record, record)
			})
		}
		plain := []client.Record{
			{Key: []byte("other")},
			{Key: []byte(pick(r.rng, keys))},
			{Key: []byte(pick(r.rng, keys))},
		}
		startSoon(func() { r.must(r.client.Produce(r.newContext(), t.Name, plain...)) })
		r.causeEvent(t, events)
		writers.Wait()
		release()
		history := r.readHistory(t, key)
		for _, a := range attempts {
			if err := a.check(history); err != nil {
				r.violate("condition", "the append %+v to %s %v: the key has %v", *a, t.Name, err, listIDs(history))
			}
		}
	}
	return ""
}

func (a *attempt) check(history []client.Record) error {
	ids := append([]string{""}, listIDs(history)...)
	later := ids[slices.Index(ids, a.after)+1:]
	isOther := func(r client.Record) bool { return string(r.Value) != a.value }
	stored := listIDs(slices.DeleteFunc(slices.Clone(history), isOther))
	refusal, refused := errors.AsType[*client.ConditionError](a.err)
	switch {
	case a.err != nil && !refused:
		return fmt.Errorf("has failed: %w", a.err)
	case !slices.Equal(stored, a.ids):
		return fmt.Errorf("has stored %v", stored)
	case refused && !slices.Contains(later, refusal.LastID):
		return errors.New("was refused without a later record")
	case !refused && (len(later) < 2 || !slices.Equal(later[:2], a.ids)):
		return errors.New("does not follow its condition")
	}
	return nil
}

func (r *run) readHistory(t *model.Topic, key string) []client.Record {
	return slices.DeleteFunc(r.listRecords(t, client.ConsumeConfig{}), func(o client.Record) bool {
		return string(o.Key) != key
	})
}

func listIDs(records []client.Record) (ids []string) {
	for _, record := range records {
		ids = append(ids, record.ID)
	}
	return ids
}
