package conformance

import (
	"fmt"
	"net/http"
	"slices"

	"github.com/malachilog/malachi/e2e/conformance/protocol"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

// bearer sends requests with a credential.
type bearer string

func (b bearer) Do(r *http.Request) (*http.Response, error) {
	r.Header.Set("Authorization", "Bearer "+string(b))
	return http.DefaultClient.Do(r)
}

// recordsAreDecodedOrSayWhyNot has a record that fits its schema, one that does not, and one
// without a schema.
func recordsAreDecodedOrSayWhyNot(t *trial) {
	if t.sdk.name == "go" {
		t.Skip("only its Search decodes")
	}
	t.createTopic(1)
	id, err := schemaclient.New(bearer(t.key), t.urls[0]).Register(t.Context(), t.topic+"-value", schemaclient.Schema{
		Text: `{"type": "record", "name": "Order", "fields": [{"name": "customer", "type": "string"}]}`,
	})
	check(t.T, err)
	prefix := string(schema.AppendPrefix(nil, schema.ID(id)))
	t.write([]protocol.Record{
		{Key: []byte("whole"), Value: []byte(prefix + "\x08anna")},
		{Key: []byte("cut"), Value: []byte(prefix + "\x08an")},
		{Key: []byte("plain"), Value: []byte("text")},
	})
	whole := fmt.Sprintf(`{"customer":"anna"} of AVRO %d, failed: false`, id)
	cut := fmt.Sprintf("%s\x08an of AVRO %d, failed: true", prefix, id)

	mustRead := func(op string, f *protocol.Filter, want ...string) {
		t.Helper()
		var got []string
		handle := func(r protocol.Record) protocol.Action {
			text := string(r.Value)
			if s := r.ValueSchema; s != nil {
				text += fmt.Sprintf(" of %s %d, failed: %t", s.Type, s.ID, s.Error != "")
			}
			got = append(got, text)
			return ""
		}
		t.start(op, job{Job: protocol.Job{Decode: true, Filter: f, ExitAtEnd: true}, handle: handle}).mustSucceed()
		if !slices.Equal(got, want) {
			t.Errorf("%s with %+v: got %q, want %q", op, f, got, want)
		}
	}
	mustRead("consume", nil, whole, cut, "text")
	mustRead("consume", &protocol.Filter{Contains: []byte(`"customer":"anna"`)}, whole)
	mustRead("group", nil, whole, cut, "text")
	for _, op := range []string{"get", "history"} {
		mustRead(op, &protocol.Filter{Key: []byte("whole")}, whole)
		mustRead(op, &protocol.Filter{Key: []byte("cut")}, cut)
	}
}
