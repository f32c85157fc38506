package replica

import (
	"runtime"
	"testing"
	"weak"

	"github.com/malachilog/malachi/internal/core/condition"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

func TestCommittedAppendsCostLaterOnesNothing(t *testing.T) {
	c := newCluster(t, 1, Config{})
	c.open(1, 1)
	p, done := c.brokers[0], make(chan error, 1)
	var last weak.Pointer[[1024]byte]
	for range 20 {
		request := new([1024]byte)
		last = weak.Make(request)
		err := p.Append(id, c.batch("x"), func(_ wire.Appended, err error) { request[0]++; done <- err })
		if err != nil || <-done != nil {
			t.Fatal("an append has failed: ", err)
		}
	}
	check, end, err := p.BeginCheck(id, condition.Condition{Key: []byte("absent")})
	if err != nil {
		t.Fatal(err)
	}
	defer end()
	if err := check.ExamineTail(new(batch.Decoder)); err != nil || check.Unread.Len() < 19 {
		t.Errorf("a condition has left %d of 20 records to the key index: %v", check.Unread.Len(), err)
	}
	testwait.Until(t, "the last request is released", func() bool {
		runtime.GC()
		return last.Value() == nil
	})
}

func TestRangesRollAtEvenlySpreadSizes(t *testing.T) {
	for _, limit := range []int64{256 << 20, 1 << 40} {
		var counts [8]int
		for seq := range uint32(288) {
			early := limit - RollBytes(storage.RangeID{Seq: seq}, limit)
			if early < 0 || early >= limit/8 {
				t.Fatalf("range %d rolls %d bytes before %d", seq, early, limit)
			}
			counts[early/(limit/64)]++
		}
		if counts != [8]int{36, 36, 36, 36, 36, 36, 36, 36} {
			t.Errorf("ranges in each 64th of %d bytes: %v", limit, counts)
		}
	}
}
