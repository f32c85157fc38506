package produce

import (
	"errors"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
)

func TestBlockedOrInvalidBatchDoesNotAffectTheOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 1)
		w.roll(w.rangeAt(0))
		w.append = func(a appending) error {
			if a.name != "blocked" {
				a.done(nil)
			}
			return nil
		}
		req := &v1.ProduceManyRequest{
			Topics:  []string{"t", "missing", "t", "t"},
			Batches: [][]byte{w.batch("blocked", "k"), w.batch("lost", "k"), []byte("x"), w.batch("good", "k")},
		}
		var last []*v1.ProduceResult
		got := map[int32]v1.Reason{}
		err := w.service().appendMany(t.Context(), req, func(res *v1.ProduceManyResponse) error {
			last = res.GetResults()
			for _, r := range last {
				got[r.GetIndex()] = r.GetError().GetDetail().GetReason()
			}
			return nil
		})
		if err != nil || len(got) != 4 || got[1] != v1.Reason_TOPIC_NOT_FOUND || got[2] != v1.Reason_INVALID_BATCH ||
			got[3] != 0 {
			t.Errorf("got %v, %v", got, err)
		}
		if len(last) != 1 || last[0].GetIndex() != 0 || !last[0].GetError().GetDetail().GetOutcomeUnknown() {
			t.Errorf("the last response is %v, want only the unknown outcome of the blocked batch", last)
		}
	})
}

func TestCallThatFailsAfterItsAppendsHasAnUnknownOutcome(t *testing.T) {
	for name, primary := range map[string]func(appending) error{
		"broken stream": func(a appending) error { a.done(nil); return nil },
		"panic":         func(appending) error { panic("bug") },
	} {
		w := newWorld(t, 1)
		w.append = primary
		req := &v1.ProduceManyRequest{Topics: []string{"t"}, Batches: [][]byte{w.batch("b", "k")}}
		err := w.service().appendMany(t.Context(), req, func(*v1.ProduceManyResponse) error { return io.ErrClosedPipe })
		if _, _, detail, _ := rpc.Describe(err); !detail.GetOutcomeUnknown() {
			t.Errorf("%s: got %v, want OutcomeUnknown", name, err)
		}
	}
}

func TestManyBatchesAreLimitedAndEachIsCharged(t *testing.T) {
	w := newWorld(t, 1)
	admit := func(topics, batches int, value string) (int, error) {
		var c fakecluster.Caller
		err := admitMany(t.Context(), c.Ticket(t), &v1.ProduceManyRequest{
			Topics: make([]string, topics), Batches: slices.Repeat([][]byte{w.batch(value, "k")}, batches),
		})
		return c.Charged, err
	}
	if charged, err := admit(64, 64, "v"); err != nil || charged != 64*admission.MinCharge {
		t.Errorf("charged %d bytes: %v", charged, err)
	}
	for _, n := range [][2]int{{0, 1}, {2, 1}, {65, 65}} {
		if _, err := admit(n[0], n[1], "v"); err == nil {
			t.Errorf("%d topics and %d batches were admitted", n[0], n[1])
		}
	}
	if _, err := admit(64, 64, strings.Repeat("v", 256<<10)); !errors.Is(err, storage.ErrTooLarge) {
		t.Errorf("16 MiB: %v", err)
	}
}
