package replica

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

func TestIdlePrimaryKeepsAskingToReplaceALostFollower(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		s := service(t, 1, &began)
		s.deps.Now = time.Now
		var requests []time.Duration
		s.deps.RequestSeal = func(_ storage.SegmentID, why replication.Reason) {
			if why != replication.ReasonUnderReplicated {
				t.Errorf("got a request for the reason %q, which the coordinator would not check", why)
			}
			requests = append(requests, time.Since(began))
		}
		open := wire.Open{Header: header(t, began), Set: []storage.BrokerID{1, 2, 3}, Quorum: 2, Boot: 1}
		if err := s.Open(t.Context(), open); err != nil {
			t.Fatal(err)
		}
		go func() { _ = s.Run(t.Context()) }()
		f := s.findPrimary(id).feeds[1]
		f.p.mu.Lock()
		f.unlockAndApply(f.Probed(replication.Response{Kind: replication.ResponseDamaged}), 0)
		<-time.After(2*replacementInterval + time.Second)
		synctest.Wait()
		if want := []time.Duration{replacementInterval, 2 * replacementInterval}; !slices.Equal(requests, want) {
			t.Errorf("got requests after %v, want %v", requests, want)
		}
	})
}
