package transactions

import (
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
)

// The digest is stored, and a broker of another version must recognize the retry of a request.
func TestDigestIsFrozen(t *testing.T) {
	text := &v1.Payload{Form: &v1.Payload_Text{Text: "v"}}
	r, err := identify(admission.Internal(), &v1.TransactRequest{
		Producer: "p", Sequence: 2,
		Writes:   []*v1.TopicWrite{{Topic: "t", Records: []*v1.Record{{Key: text, Value: text}}}},
		Position: &v1.TransactPosition{Topic: "in", Group: "g", Member: "m", Cursor: "c"},
	})
	if err != nil || r.Digest != 0x6666a2e0e887a22b {
		t.Errorf("got %#x, %v", r.Digest, err)
	}
}
