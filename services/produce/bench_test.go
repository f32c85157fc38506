package produce

import (
	"fmt"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// BenchmarkProduce measures the produce path to a local primary, without network or disk.
func BenchmarkProduce(b *testing.B) {
	for _, n := range []int{1, 16} {
		b.Run(fmt.Sprint(n, " batches"), func(b *testing.B) {
			w := newWorld(b, 1)
			w.append = func(a appending) error { a.done(nil); return nil }
			w.roll(w.rangeAt(0))
			req := &v1.ProduceRequest{Topic: "t"}
			for i := range n {
				req.Batches = append(req.Batches, w.batch(fmt.Sprint(i), "k"))
			}
			s := w.service()
			b.ReportAllocs()
			for b.Loop() {
				if _, err := s.Produce(b.Context(), req); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
