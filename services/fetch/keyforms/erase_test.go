package keyforms

import (
	"context"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/services/api/rpc"
)

// indexedTopic shows its records only to a lookup.
type indexedTopic struct {
	emptyTopic
	records []*v1.FetchedRecord
}

func (i indexedTopic) ReadLast(_ context.Context, req *v1.ReadLastRequest) (*v1.ReadLastResponse, error) {
	if req.GetFilter().GetKey() == nil {
		return &v1.ReadLastResponse{}, nil
	}
	return &v1.ReadLastResponse{Records: i.records}, nil
}

func TestNewerPlainValueDoesNotHideAnotherKeyWithItsBytes(t *testing.T) {
	key := []byte("2") // with a header, the Avro number 25
	header := &v1.Header{Key: schema.KeyHeader, Value: toPayload(schema.AppendPrefix(nil, 1))}
	source := indexedTopic{
		emptyTopic: emptyTopic{
			failure: rpc.Fail(v1.Reason_SCHEMA_NOT_FOUND, nil, "no subject"), surveyFailure: context.DeadlineExceeded,
		},
		records: []*v1.FetchedRecord{{Key: toPayload(key), Headers: []*v1.Header{header}}, {Key: toPayload(key)}},
	}
	k := &Resolver{source: source, key: schema.Key{Text: key}}
	if isPlain, _, err := k.checkPlain(t.Context(), ErasureOptions{MaySearchLater: true}); isPlain || err != nil {
		t.Errorf("got %t, %v, want a scan before the plain key is erased", isPlain, err)
	}
}
