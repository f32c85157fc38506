package replica

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
)

func TestObjectChecksAreForwardedToPeers(t *testing.T) {
	c := newCluster(t, 2, Config{})
	r, err := wire.NewRemote(c.brokers[0].deps.Peers, c.brokers[1].id)
	if err != nil {
		t.Fatal(err)
	}
	if seen, err := r.SeeObject(t.Context(), id, 1, false); !seen || err != nil {
		t.Errorf("one that is there: %v, %v", seen, err)
	}
	if seen, err := r.SeeObject(t.Context(), id, 2, true); seen || err != nil {
		t.Errorf("one that is missing, and to be replaced: %v, %v", seen, err)
	}
	if seen, err := r.SeeObject(t.Context(), storage.SegmentID{Range: id.Range, Seq: id.Seq + 1}, 1, false); seen ||
		!errors.Is(err, storage.ErrConflict) {
		t.Errorf("one of which nothing is on record: %v, %v", seen, err)
	}
}
