package codec

import (
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/formats"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

// decodeAfter decodes the number 1 with a decoder whose lookups fail while *failure is set.
func decodeAfter(t *testing.T, failure *error) (*Decoder, func() (client.Record, error)) {
	s, err := formats.Compile(&schema.Source{Type: schema.Avro, Text: `"int"`})
	if err != nil {
		t.Fatal(err)
	}
	d := NewDecoderWith(t.Context(), nil, func(name schema.Name) (schema.Compiled, error) {
		return schema.Compiled{Schema: s, ID: name.ID}, *failure
	})
	return d, func() (client.Record, error) {
		header := client.Header{Key: schema.ValueHeader, Value: schema.AppendPrefix(nil, 7)}
		r := client.Record{Value: []byte{2}, Headers: []client.Header{header}}
		err := d.Decode(&r)
		return r, err
	}
}

// INV-Y5
func TestRecordsStayBytesOnlyWhileTheRegistryIsDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var failure error = &client.Error{Reason: v1.Reason_UNAVAILABLE, Message: "down"}
		d, decode := decodeAfter(t, &failure)
		if r, err := decode(); err != nil || string(r.Value) != "\x02" || r.Decoded.Value.Error != "schema 7: down" {
			t.Fatalf("got %q, %+v, %v; want %q and Error schema 7: down", r.Value, r.Decoded, err, "\x02")
		}
		failure, d.now = nil, func() time.Time { return time.Now().Add(2 * failureTTL) }
		if r, err := decode(); err != nil || string(r.Value) != "1" {
			t.Errorf("later: %q, %v", r.Value, err)
		}
	})
}

func TestDecoderStopsIfNoBrokerResponds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var failure error = &client.Error{Code: connect.CodeUnavailable}
		_, decode := decodeAfter(t, &failure)
		if _, err := decode(); !errors.Is(err, failure) {
			t.Error(err)
		}
	})
}

func TestSubjectsCanContainAnAtSign(t *testing.T) {
	for text, want := range map[string]string{
		"a": "a 0", "a@2": "a 2", "a@latest": "a 0", "a@b": "a@b 0", "a@1@2": "a@1 2", "a@0": "", "a@": "", "@1": "",
	} {
		subject, version, err := ParseSubject(text)
		if got := fmt.Sprint(subject, " ", version); (err != nil) != (want == "") || (err == nil && got != want) {
			t.Errorf("%s: got %s, %v; want %q, or an error if that is empty", text, got, err, want)
		}
	}
}
