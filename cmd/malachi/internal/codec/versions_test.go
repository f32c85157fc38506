package codec

import (
	"testing"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

func TestOutageDoesNotPassForAMissingSubject(t *testing.T) {
	for status, wantsStop := range map[int]bool{403: false, 404: false, 401: true, 429: true, 502: true, 503: true} {
		d := NewDecoderWith(t.Context(), nil, func(schema.Name) (schema.Compiled, error) {
			return schema.Compiled{}, decodeResponse(&schemaclient.Response{StatusCode: status}, nil)
		})
		d.Timeout = 0
		_, _ = d.FindSchema(1)
		if hasStopped := d.Err() != nil; hasStopped != wantsStop {
			t.Errorf("status %d: got the error %v, want a stop: %t", status, d.Err(), wantsStop)
		}
	}
}
