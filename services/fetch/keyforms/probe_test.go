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
	failure, surveyFailure error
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

func (emptyTopic) MayHaveSchemas(context.Context) bool { return true }

func (e emptyTopic) SurveyKeys(context.Context) (bool, error) { return false, e.surveyFailure }

func TestKeysCountAsPlainOnlyAfterAWholeSurvey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		noSubject := rpc.Fail(v1.Reason_SCHEMA_NOT_FOUND, nil, "no subject")
		for source, want := range map[emptyTopic]bool{
			{}:                                false,
			{failure: storage.ErrUnavailable}: false,
			{failure: noSubject}:              false,
			{failure: noSubject, surveyFailure: context.DeadlineExceeded}: true,
		} {
			k := &Resolver{source: source}
			got, err := k.Resolve(t.Context(), &v1.ResolveKeyRequest{Purpose: v1.ResolveKeyRequest_PROBE})
			if err != nil || got.GetHasEncodedKeys() != want {
				t.Errorf("%v: got %v, %v, want has_encoded_keys %t", source, got, err, want)
			}
		}
	})
}
