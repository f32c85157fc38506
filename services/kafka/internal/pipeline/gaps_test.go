package pipeline

import (
	"math/rand/v2"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
)

// A producer sends windows of batches to either of two brokers, and goes back to the first batch
// that failed. The log checks no sequences, so only Gaps can keep the order.
func TestNoBatchOvertakesAFailedOne(t *testing.T) {
	inv.Covers(t, "INV-W10")
	const batches, records = 50, 3
	for seed := range uint64(500) {
		rng := rand.New(rand.NewPCG(seed, 0))
		var connections [2]Gaps
		var epoch int16
		first := int32(sequenceMask - 40) // the sequence of batch 0; it soon wraps
		for stored, windows := int32(0), 0; stored < batches; windows++ {
			if windows > 20*batches {
				t.Fatalf("seed %d: batch %d is refused forever", seed, stored)
			}
			gaps, end := &connections[rng.IntN(2)], stored+1+rng.Int32N(MaxOpen)
			for i := stored; i < end; i++ {
				b := Batch{Epoch: epoch, Sequence: (first + i*records) & sequenceMask, Records: records}
				switch verdict := gaps.Check(b); {
				case verdict != Proceed:
					gaps.Fail(b, verdict == OutOfOrder)
				case rng.IntN(5) == 0:
					gaps.Fail(b, rng.IntN(2) == 0)
				case i != stored:
					t.Fatalf("seed %d: batch %d overtook batch %d", seed, i, stored)
				default:
					stored++
				}
			}
			if rng.IntN(10) == 0 {
				epoch++
				first = -stored * records
			}
		}
	}
}

func TestGapsAreSeparateAndBounded(t *testing.T) {
	var gaps Gaps
	for i := range int32(MaxGaps + 1) {
		b := Batch{Stream: Stream{Partition: i}, Sequence: i, Records: 1}
		if got := gaps.Check(b); got != Proceed {
			t.Fatalf("partition %d has the verdict %d", i, got)
		}
		if kept := gaps.Fail(b, true); kept != (i < MaxGaps) {
			t.Fatalf("gap %d is kept: %t", i, kept)
		}
	}
	for sequence, want := range map[int32]Verdict{1: OutOfOrder, 100: Retry} {
		if got := gaps.Check(Batch{Sequence: sequence}); got != want {
			t.Errorf("sequence %d: got %d, want %d", sequence, got, want)
		}
	}
}
