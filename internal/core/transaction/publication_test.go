package transaction

import (
	"context"
	"fmt"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// transcript is a Log that notes the headers of the appended batches.
type transcript struct {
	Log
	world
	text string
}

func (*transcript) Reserve(int) error { return nil }

func (l *transcript) ReadStaged(_ context.Context, _ storage.RangeID, from storage.Offset) ([]Staged, error) {
	for i := range l.staged {
		if l.staged[i].Header.Base == from {
			return l.staged[i:], nil
		}
	}
	return nil, ErrStagingLost
}

func (l *transcript) Append(_ context.Context, outputs []Output) error {
	for _, o := range outputs {
		h := mustParse(o.Data)
		l.text += fmt.Sprintf("%x %x: %d records at %x\n", h.Producer[:], h.Sequence, h.Records, uint64(h.Lowest))
	}
	return nil
}

// A broker of another version can resume a publication, and must append the same batches.
func TestRoundsAreFrozen(t *testing.T) {
	inv.Covers(t, "INV-X2")
	who, log := Identity{Producer: 7}, &transcript{}
	for _, staged := range []struct{ batches, records, bytes int }{{9, 1, 1000 << 10}, {5, 1 << 14, 0}} {
		for range staged.batches {
			var b batch.Builder
			for range staged.records {
				expect(t, "add", b.Add(&batch.Record{Value: make([]byte, staged.bytes)}, 0), nil)
			}
			data, err := b.Build(nil, NativeOptions(who, 0, 0, ByKey))
			expect(t, "build", err, nil)
			batch.Stamp(data, log.stagedEnd(), 1, storage.Slice{})
			log.staged = append(log.staged, Staged{mustParse(data), data})
		}
	}
	r := Record{Native: true, Identity: who, Unfinished: Unfinished{
		Span: Span{End: log.stagedEnd()}, Targets: []Target{{}}, Commit: Commit{Generation: 2, Lane: 3, Number: 4},
	}}
	expect(t, "publish", NewPublication(r).run(t.Context(), log), nil)
	const want = `ff4d4c414e4500010000000000020003 4000000: 4 records at a232d122005c9632
ff4d4c414e4500010000000000020003 4000001: 4 records at 650ed4f4ce35210
ff4d4c414e4500010000000000020003 4000002: 49153 records at 32feb9f5ce99bd8c
ff4d4c414e4500010000000000020003 4000003: 32768 records at 81d61aa6a9e56b39
`
	if log.text != want {
		t.Errorf("got\n%s", log.text)
	}
}
