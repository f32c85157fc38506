package replica

import (
	"context"
	"errors"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/condition"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/segments/replica/conditional"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/keyindex"
)

// interruptedPrimary runs a function between the search of a conditional append and its decision.
type interruptedPrimary struct {
	*Service
	interrupt func()
}

func (p interruptedPrimary) AppendChecked(
	id storage.SegmentID, b []byte, check *condition.Check, done func(wire.Appended, error),
) error {
	p.interrupt()
	return p.Service.AppendChecked(id, b, check, done)
}

func TestConditionSeesConcurrentAppendsAndFences(t *testing.T) {
	inv.Covers(t, "INV-K2")
	c := newCluster(t, 3, Config{})
	c.open(2, 1, 2, 3)
	p := c.brokers[0]
	encode := func(key string) []byte {
		var b batch.Builder
		b.Add(&batch.Record{Key: []byte(key)}, 0)
		data, _ := b.Build(nil, batch.Options{})
		return data
	}
	create := func(key string, interrupt func()) (*intrav1.AppendIfResponse, error) {
		return conditional.New(conditional.Deps{
			Primaries: interruptedPrimary{p.Service, interrupt},
			Narrow:    func(context.Context, storage.RangeID, *keyindex.Query) bool { return false },
		}).Append(t.Context(), &intrav1.AppendIfRequest{
			Segment: rpc.SegmentKey(id), Batch: encode(key), Key: []byte(key), History: &intrav1.KeyHistory{},
		})
	}
	writeA := func() { p.Append(id, encode("a"), func(wire.Appended, error) {}) }
	if res, err := create("a", writeA); res.GetLastId() == "" {
		t.Errorf("after a write of the same key: %v, %v", res, err)
	}
	if res, err := create("b", writeA); res.GetAppended() == nil {
		t.Errorf("after a write of another key: %v, %v", res, err)
	}
	res, err := create("a", func() {
		for _, follower := range c.brokers[1:] {
			follower.Fence(t.Context(), id, nil)
		}
	})
	if !errors.Is(err, storage.ErrStaleRoute) && !errors.Is(err, storage.ErrFenced) {
		t.Errorf("a deposed primary responded: %v, %v", res, err)
	}
}
