package replica

import (
	"fmt"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
)

func TestTrafficIsMeasuredPerRangeHalf(t *testing.T) {
	clock := time.Unix(1_700_000_000, 0)
	s := service(t, 1, &clock)
	id := id
	open := func(seq uint32) {
		t.Helper()
		id.Seq = seq
		h, err := segment.Header{ID: id, Topic: "t", CreateTime: storage.Time(clock.UnixNano())}.Encode()
		if err == nil {
			err = s.Open(t.Context(), wire.Open{Header: h, Set: []storage.BrokerID{1}, Quorum: 1, Boot: 1})
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	var keys [2][]string // of each half
	for i := 0; len(keys[0]) < 40 || len(keys[1]) < 40; i++ {
		k := fmt.Sprint(i)
		half := storage.PositionOfKey([]byte(k)) >> 63
		keys[half] = append(keys[half], k)
	}
	write := func(low, upper int) {
		t.Helper()
		var b batch.Builder
		for half, n := range []int{low, upper} {
			for _, k := range keys[half][:n] {
				if err := b.Add(&batch.Record{Key: []byte(k), Value: make([]byte, 20)}, 0); err != nil {
					t.Fatal(err)
				}
			}
		}
		raw, err := b.Build(nil, batch.Options{Codec: batch.CodecS2})
		if err != nil {
			t.Fatal(err)
		}
		done := make(chan error, 1)
		if err := s.Append(id, raw, func(_ wire.Appended, err error) { done <- err }); err != nil {
			t.Fatal(err)
		}
		if err := <-done; err != nil {
			t.Fatal(err)
		}
	}
	busy := map[storage.RangeID]bool{id.Range: true}
	check := func(name string, low, upper uint64) {
		t.Helper()
		got := s.Traffic(busy)
		var halves [2]uint64
		if keys := got[id.Range].Keys; keys != nil {
			for i, part := range keys {
				halves[2*i/len(keys)] += part.Records
			}
		}
		// The records of a sample are rounded in each part.
		isNear := func(got, want uint64) bool { return max(got, want)-min(got, want) <= want/5 }
		if got[id.Range].Records != low+upper || !isNear(halves[0], low) || !isNear(halves[1], upper) || len(got) > 1 {
			t.Errorf("%s: got %v in %v, want %d and %d", name, halves, got, low, upper)
		}
	}
	check("nothing", 0, 0)
	open(0)
	write(3, 0)
	write(0, 5)
	check("each for a half", 3, 5)
	write(30, 10)
	write(15, 5)
	check("for both", 45, 15)
	write(1, 3)
	if _, err := s.Fence(t.Context(), id, nil); err != nil {
		t.Fatal(err)
	}
	open(1)
	write(3, 9)
	check("over the end of a segment", 4, 12)
	check("nothing since", 0, 0)
}
