package partition

import (
	"fmt"
	"testing"
)

func TestChecksConvergeOnTheWritersPartitioner(t *testing.T) {
	for own := range FNV1a + 1 {
		for used := range FNV1a + 1 {
			// Half of the writers have not learned of the last partition yet.
			topic := Topic{Count: 7, Partitioner: own}
			for i := range 200 {
				key, check := fmt.Append(nil, "key", i), topic.NewCheck(6)
				check.Add(key, Topic{Count: 6 + i%2, Partitioner: used}.HomeOf(key))
				check.Add([]byte{}, int32(i%7))
				topic.Misfits |= check.Found
			}
			if got, found := topic.FindFitting(); !found || got != used {
				t.Errorf("in a topic with %v, %v fits (%v), want %v", own, got, found, used)
			}
			if got, want := topic.HasMisplacedKeys(), own != used; got != want {
				t.Errorf("%v in a topic with %v: misplaced is %v, want %v", used, own, got, want)
			}
		}
	}
}

func TestTopicWithOnlyKafkaWritersHasNoMisplacedKeys(t *testing.T) {
	for choice, want := range map[Choice]bool{Open: false, Assumed: true, Chosen: true} {
		topic := Topic{Count: 2, Choice: choice, Misfits: 1 << XXHash}
		if got := topic.HasMisplacedKeys(); got != want {
			t.Errorf("with choice %d, misplaced is %v, want %v", choice, got, want)
		}
	}
}
