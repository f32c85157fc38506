package condition_test

import (
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/condition"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

func TestCheckSeesItsKeyInAPinnedBatch(t *testing.T) {
	inv.Covers(t, "INV-K2")
	key := []byte("k")
	var b batch.Builder
	if err := b.Add(&batch.Record{Key: key, Tombstone: true}, 0); err != nil {
		t.Fatal(err)
	}
	data, _ := b.Build(nil, batch.Options{Pinned: true})
	h, _ := batch.ParseHeader(data)
	var checks condition.Checks
	absent := checks.Begin(condition.Condition{Key: key, History: &condition.History{}}, condition.Segment{})
	checks.Record(nil, &h, data)
	if checks.Admit(absent, producers.NewTable(), &batch.Header{}) || !absent.LastIsTombstone() {
		t.Error("the check has missed a tombstone that was appended after it began")
	}
}
