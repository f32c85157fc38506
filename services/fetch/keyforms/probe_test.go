package keyforms

import (
	"context"
	"testing"
	"testing/synctest"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// emptyTopic is a topic without records, whose registry fails with an error, or hangs if it is nil.
type emptyTopic struct {
	Source
	failure error
}

func (emptyTopic) ReadLast(context.Context, *v1.ReadLastRequest) (*v1.ReadLastResponse, error) {
	return &v1.ReadLastResponse{}, nil
}

func (e emptyTopic) GetSchema(ctx context.Context, _ *v1.GetSchemaRequest) (*v1.GetSchemaResponse, error) {
	if e.failure != nil {
		return nil, e.failure
	}
	<-ctx.Done()
	return nil, ctx.Err()
}

func TestPlainKeyIsResolvedWithAWarningIfTheRegistryFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for failure, want := range map[error]int{
			nil: 1, storage.ErrUnavailable: 1, rpc.Fail(v1.Reason_SCHEMA_NOT_FOUND, nil, "no subject"): 0,
		} {
			k := &Resolver{source: emptyTopic{failure: failure}}
			got, err := k.Resolve(t.Context(), &v1.ResolveKeyRequest{Purpose: v1.ResolveKeyRequest_TOMBSTONE})
			if err != nil {
				t.Fatalf("%v: got %v, want the plain key", failure, err)
			}
			if len(got.GetForms()) != 1 || len(got.GetWarnings()) != want {
				t.Errorf("%v: got %v, want one form and %d warnings", failure, got, want)
			}
		}
	})
}
