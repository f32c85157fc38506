package placement

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestUsableBrokersTakeTurnsAsThePrimary(t *testing.T) {
	brokers := []Broker{{ID: 3}, {ID: 1}, {ID: 5, Full: true}, {ID: 4}, {ID: 2}, {ID: 6, Absent: true}}
	var byRange, bySegment [8][6]int
	for r := range uint32(8) {
		for seq := range uint32(8) {
			id := storage.SegmentID{Range: storage.RangeID{Seq: r}, Seq: seq}
			slices.Reverse(brokers)
			primary := mustChoose(t, KeyInRotation(id, brokers), brokers, 3, Rules{})[0]
			byRange[r][primary-1]++
			bySegment[seq][primary-1]++
		}
	}
	for _, got := range slices.Concat(byRange[:], bySegment[:]) {
		if got != [6]int{2, 2, 2, 2} {
			t.Errorf("the brokers have %v primaries", got)
		}
	}
	if id := (storage.SegmentID{}); KeyInRotation(id, nil) != KeyOfSegment(id) {
		t.Error("the key has changed without a usable broker")
	}
}

func TestChosenUIDSpreadsTheLeaders(t *testing.T) {
	for _, c := range []struct{ partitions, brokers, most int }{
		{1, 3, 1}, {3, 3, 1}, {16, 3, 6}, {288, 3, 98}, {30, 6, 6}, {48, 12, 6},
	} {
		var brokers []storage.BrokerID
		for i := range c.brokers {
			brokers = append(brokers, storage.BrokerID(i+1))
		}
		seen := map[storage.TopicUID]bool{}
		for i := range byte(10) {
			uid, led := ChooseTopicUID(storage.TopicUID{15: i}, c.partitions, brokers), make([]int, c.brokers)
			for number := range int32(c.partitions) {
				led[ChooseFirst(KeyOfPartition(uid, number), brokers)-1]++
			}
			if slices.Max(led) > c.most || seen[uid] {
				t.Errorf("%+v: %s is repeated, or uneven: %v", c, uid, led)
			}
			seen[uid] = true
		}
	}
}
