package pipeline

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
)

type phase int

const (
	unsent phase = iota
	inTransit
	appended
	stored
	failed
)

type batch struct {
	request *Request
	to      Partition
	earlier []*batch // of the same partition, in earlier requests
	phase   phase
	counted bool
	durable bool // possibly after a timeout
}

// replicaSet has no deduplication, so only the pipeline can keep the order.
type replicaSet struct {
	segment     storage.SegmentID
	uncommitted []*batch
	batches     []*batch
}

type world struct {
	Pipeline
	t        *testing.T
	rng      *rand.Rand
	seed     uint64
	sets     [2]replicaSet
	requests [][]*batch
}

func (w *world) beginRequest() {
	if !w.MayBegin() || w.Err() != nil {
		return
	}
	r, batches := w.Begin(), make([]*batch, 1+w.rng.IntN(3))
	for i := range batches {
		n := w.rng.Int32N(2)
		batches[i] = &batch{request: r, to: Partition{Number: n}, earlier: w.sets[n].batches}
	}
	for _, b := range batches {
		set := &w.sets[b.to.Number]
		set.batches = append(set.batches, b)
	}
	w.requests = append(w.requests, batches)
	if w.rng.IntN(10) > 0 {
		r.Expect(len(batches))
	}
}

func (w *world) advanceBatch(b *batch) {
	set := &w.sets[b.to.Number]
	switch {
	case b.phase == stored && !b.counted:
		b.counted = true
		b.request.Stored()
	case b.phase >= stored:
	case w.rng.IntN(200) == 0, b.phase == unsent && w.Err() != nil:
		b.phase = failed
	case b.phase == unsent && w.MaySend(b.request, b.to, set.segment):
		b.phase = inTransit
	case b.phase == inTransit:
		b.phase, set.uncommitted = appended, append(set.uncommitted, b)
		if !b.counted && w.rng.IntN(10) > 0 { // a remote primary reports only the outcome
			b.counted = true
			b.request.Appended(b.to, set.segment)
		}
	}
}

func (w *world) commitBatch(set *replicaSet) {
	if len(set.uncommitted) == 0 {
		return
	}
	b := set.uncommitted[0]
	set.uncommitted, b.durable, b.phase = set.uncommitted[1:], true, max(b.phase, stored)
	if slices.ContainsFunc(b.earlier, func(e *batch) bool { return !e.durable }) {
		w.t.Fatalf("seed %d: a batch overtook one of an earlier request", w.seed)
	}
}

func (set *replicaSet) seal() {
	set.segment.Seq++
	set.uncommitted = nil
	for _, b := range set.batches {
		if b.phase < stored {
			b.phase = unsent
		}
	}
}

func (w *world) finishRequest(batches []*batch) {
	if !w.IsOldest(batches[0].request) ||
		slices.ContainsFunc(batches, func(b *batch) bool { return b.phase < stored }) {
		return
	}
	var err error
	if slices.ContainsFunc(batches, func(b *batch) bool { return b.phase == failed }) {
		err = storage.ErrUnavailable
	}
	w.Finish(err)
	w.requests = w.requests[1:]
}

func TestSimulation(t *testing.T) {
	inv.Covers(t, "INV-W10")
	deepest := 0
	for seed := range uint64(2000) {
		w := &world{t: t, seed: seed, rng: rand.New(rand.NewPCG(seed, 0))}
		w.sets[0].seal()
		w.sets[1].seal()
		for step := 0; step < 500 || w.Len() > 0; step++ {
			switch n, set := w.rng.IntN(40), &w.sets[w.rng.IntN(2)]; {
			case step > 50_000:
				t.Fatalf("seed %d: a request waits forever", seed)
			case w.Len() == 0 || (n < 6 && step < 500):
				w.beginRequest()
			case n == 6:
				set.seal()
			case n < 10:
				w.commitBatch(set)
			case n < 14:
				w.finishRequest(w.requests[w.rng.IntN(w.Len())])
			default:
				batches := w.requests[w.rng.IntN(w.Len())]
				w.advanceBatch(batches[w.rng.IntN(len(batches))])
			}
			deepest = max(deepest, w.Len())
		}
	}
	if deepest != MaxOpen {
		t.Errorf("up to %d requests overlapped, want %d", deepest, MaxOpen)
	}
}
