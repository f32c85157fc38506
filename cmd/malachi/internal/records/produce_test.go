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
		j := job{input: &input{hasTextKey: true}}
		if err := j.checkTombstone(t.Context(), &r); err != nil {
			t.Errorf("the key %q: got %v, want no error", r.Key, err)
		}
	}
}
