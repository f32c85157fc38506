package stats

import (
	"testing"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// newWideTopic returns a topic whose last range has an open segment on broker 1.
func newWideTopic(t *testing.T, ranges int) *metadata.Topic {
	t.Helper()
	uid := storage.TopicUID{1}
	topic, _ := applyCommands(t,
		&metadata.CreateTopic{Nonce: metadata.Nonce{1}, UID: uid, Name: "t", InitialRanges: ranges, Time: 1},
		&metadata.OpenSegment{
			TopicName: "t", Topic: uid, Range: storage.RangeID{Topic: uid, Seq: uint32(ranges - 1)},
			Nonce: metadata.Nonce{2}, Time: 1, Replicas: []storage.BrokerID{1}, Quorum: 1, ReplicationFactor: 1,
			PrimaryBoot: 1, Header: []byte("h"),
		}).Topic("t")
	return topic
}

func TestWhichRangesAreHot(t *testing.T) {
	splitAt := Rate{Records: 100_000, Bytes: 32 << 20}
	for name, c := range map[string]struct {
		ranges    int
		first     Rate
		eachOther float64 // records per second
		isSilent  bool    // the primary of the last range
		want      bool
	}{
		"even":                           {ranges: 8, first: Rate{Records: 1000}, eachOther: 900},
		"three times an even share":      {ranges: 8, first: Rate{Records: 1000}, eachOther: 200, want: true},
		"a trickle":                      {ranges: 8, first: Rate{Records: 40}},
		"one of two":                     {ranges: 2, first: Rate{Records: 900}, eachOther: 100, want: true},
		"two thirds in one of two":       {ranges: 2, first: Rate{Records: 200}, eachOther: 100},
		"a small share of many":          {ranges: 256, first: Rate{Records: 1000}, eachOther: 100},
		"the only range":                 {ranges: 1, first: Rate{Records: 90_000}},
		"the only range cannot split":    {ranges: 1, first: Rate{Records: 10, Bytes: 40 << 20}, want: true},
		"even, and about to split":       {ranges: 8, first: Rate{Records: 200_000}, eachOther: 190_000},
		"another range's rate is absent": {ranges: 2, first: Rate{Records: 1000}, isSilent: true},
	} {
		topic := newWideTopic(t, c.ranges)
		rates := rangeRates{byRange: map[storage.RangeID]Rate{}, reporters: map[storage.BrokerID]bool{1: !c.isSilent}}
		for _, r := range topic.Owners() {
			rates.byRange[r.ID] = Rate{Records: c.eachOther}
		}
		rates.byRange[topic.Owners()[0].ID] = c.first
		if got := rates.findHot(topic, splitAt); (got != nil) != c.want || got.GetRange().GetSeq() != 0 {
			t.Errorf("%s: got %v, want hot to be %t for range 0", name, got, c.want)
		}
	}
}
