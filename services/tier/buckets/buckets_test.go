package buckets

import (
	"testing"

	"github.com/malachilog/malachi/services/controlplane/root"
)

// Get can miss the cache just before another caller's open completes, and then opens too.
func TestOpenBucketIsNeverReplaced(t *testing.T) {
	at, open := root.Location{URL: "mem:/b"}, &Bucket{}
	bs := &Buckets{byPlace: map[root.Location]*Bucket{at: open}}
	if b, err := bs.openAndCache(t.Context(), at); b != open || err != nil {
		t.Errorf("got another bucket: %v", err)
	}
}
