package telemetry

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/storage"
)

func TestSmallTopicsShareOneSizeSeries(t *testing.T) {
	var sizes []TopicSize
	for i := range maxSizedTopics + 3 {
		sizes = append(sizes, TopicSize{Topic: fmt.Sprint(i), Bytes: uint64(i + 1)})
	}
	got, want := selectLargest(sizes), TopicSize{Topic: overflowLabel, Bytes: 1 + 2 + 3}
	if len(got) != maxSizedTopics+1 || got[maxSizedTopics] != want {
		t.Errorf("got %d series that end with %v, want %d with %v", len(got), got[len(got)-1], maxSizedTopics+1, want)
	}
}

func TestIdleRangesAreForgottenWithoutAReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var m Telemetry
		for seq := range uint32(10 * minFlows) {
			m.Appended(storage.RangeID{Seq: seq}, 1, 1)
			<-time.After(time.Second)
		}
		if got := len(m.rangeFlows.byRange); got > minFlows {
			t.Errorf("got %d ranges, want at most %d", got, minFlows)
		}
		<-time.After(time.Minute)
		if got := m.RangeFlows(); len(got) > 0 {
			t.Errorf("got the rates %v, want none", got)
		}
	})
}
