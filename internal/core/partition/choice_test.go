package partition

import (
	"fmt"
	"testing"
)

func TestGuessFollowsTheKeysAndOtherwiseJava(t *testing.T) {
	if got := new(Fit).Best(); got != Murmur2 {
		t.Errorf("without keys, got %v, want %v", got, Murmur2)
	}
	for want := range FNV1a + 1 {
		var fit Fit
		for i := range 64 {
			key := fmt.Append(nil, i)
			fit.Add([][]byte{key}, Topic{Count: 6, Partitioner: want}.HomeOf(key), []int{6})
		}
		if got := fit.Best(); got != want {
			t.Errorf("got %v, want %v", got, want)
		}
	}
}

func TestContradictedGuessIsNotFollowed(t *testing.T) {
	topic := Topic{Count: 6, Partitioner: Murmur2, PartitionerTime: 1}
	if !topic.IsFollowed() {
		t.Error("a guess that fits all keys is not followed")
	}
	topic.Misfits = 1 << Murmur2
	if topic.IsFollowed() {
		t.Error("a guess that a key contradicts is followed")
	}
}
