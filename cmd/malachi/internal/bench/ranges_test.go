package bench

import (
	"slices"
	"testing"
	"time"
)

// A write counts for exactly the changes that it overlaps.
func TestLongestWrites(t *testing.T) {
	began := time.Now()
	of := func(from, to int) span {
		return span{began.Add(time.Duration(from) * time.Millisecond), began.Add(time.Duration(to) * time.Millisecond)}
	}
	changes := []span{of(100, 120), of(200, 220), of(300, 320)}
	during, between := longestWrites(changes, []span{
		of(0, 90), of(95, 110), of(119, 150), of(130, 133), of(140, 141), of(190, 310), of(230, 235),
	})
	ms := func(n ...time.Duration) []time.Duration {
		for i := range n {
			n[i] *= time.Millisecond
		}
		return n
	}
	if !slices.Equal(during, ms(31, 120, 120)) || !slices.Equal(between, ms(3, 5)) {
		t.Errorf("during changes %v, between them %v", during, between)
	}
	for percent, want := range map[int]float64{1: 31, 50: 120, 99: 120, 100: 120} {
		if got := quantile(during, percent); got != want {
			t.Errorf("p%d is %v, want %v", percent, got, want)
		}
	}
}
