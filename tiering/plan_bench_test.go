package tiering

import (
	"fmt"
	"testing"
	"time"
)

// BenchmarkPlan plans a topic whose segments all have an object and local copies, and of which
// nothing is to be done: what each look at it costs.
func BenchmarkPlan(b *testing.B) {
	for _, n := range []int{1000, 50_000, 250_000} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			in := one(Policy{Tiering: true, ProducerExpiry: time.Hour}, 1000*hour, sealed(n, tiered))
			in.OmitReasons = true
			for b.Loop() {
				if got := NewPlan(in); len(got.Actions) != 0 {
					b.Fatalf("got the action %+v, want none", got.Actions[0])
				}
			}
		})
	}
}
