package fetch

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

func TestTopicIsStuckOnlyUntilItsLateSealArrives(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, k := newKeyedTopic(t, 2)
		late, other := k.topic.Owners()[0].Open, k.topic.Owners()[1].Open
		expectWait := func(when string, open *metadata.Segment, want time.Duration) {
			t.Helper()
			began := time.Now()
			s.awaitSeal(t.Context(), open, storage.ErrStaleRoute)
			if got := time.Since(began); got != want {
				t.Errorf("%s: got a wait of %v, want %v", when, got, want)
			}
		}
		expectWait("for the first seal", late, blockedGrace)
		expectWait("while that seal is missing", other, 0)
		k.apply(t, &metadata.SealSegment{
			TopicName: "t", Topic: k.topic.UID, Segment: late.ID, Nonce: metadata.Nonce{3},
			DeclaredLost: []storage.BrokerID{1}, Time: 2, Reason: metadata.SealOperator,
		})
		expectWait("for a segment that has ended", late, 0)
		expectWait("after that seal", other, blockedGrace)
	})
}
