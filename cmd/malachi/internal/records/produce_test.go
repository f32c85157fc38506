package records

import (
	"testing"

	"github.com/malachilog/malachi/client"
)

// The job has no session, so a call would panic.
func TestOnlyAPlainTombstoneAsksForTheKeySubject(t *testing.T) {
	for _, r := range []client.Record{
		{Key: []byte("anna"), Value: []byte("v")},
		{Key: []byte("\x00\x00\x00\x00\x05\x02a"), Tombstone: true},
	} {
		var j job
		j.warnOfExactTombstone(t.Context(), &r)
		if j.sawTombstone {
			t.Errorf("the key %q counts as that of a plain tombstone", r.Key)
		}
	}
}
