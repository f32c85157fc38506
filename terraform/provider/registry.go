package provider

import (
	"cmp"
	"context"
	"errors"
	"net/http"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

// Do implements schemaclient.Doer.
func (c *cluster) Do(req *http.Request) (*http.Response, error) { return c.CallRegistry(req) }

// statusReasons gives the registry's refusals the retries and the advice of those of RPCs.
var statusReasons = map[int]v1.Reason{
	http.StatusUnauthorized:       v1.Reason_UNAUTHENTICATED,
	http.StatusTooManyRequests:    v1.Reason_OVERLOADED,
	http.StatusServiceUnavailable: v1.Reason_UNAVAILABLE,
	http.StatusGatewayTimeout:     v1.Reason_UNAVAILABLE,
}

// atRegistry adapts calls of the registry to callWithRetry and callIfReachable.
func atRegistry[T any](
	c *cluster, call func(context.Context, *schemaclient.Client) (T, error),
) func(context.Context) (T, error) {
	return func(ctx context.Context) (T, error) {
		result, err := call(ctx, schemaclient.New(c, ""))
		refusal, responded := errors.AsType[*schemaclient.Error](err)
		switch {
		case !responded:
			return result, err
		case refusal.Status == http.StatusNotFound && refusal.Code == 0:
			return result, &client.Error{Op: "use the schema registry", Code: connect.CodeUnimplemented}
		}
		return result, &client.Error{
			Code: connect.CodeFailedPrecondition, Message: refusal.Error(),
			Reason: cmp.Or(statusReasons[refusal.Status], v1.Reason_CONFLICT),
		}
	}
}

// unlessAbsent drops the error about a subject, version or schema that does not exist.
func unlessAbsent(err error) error {
	if schemaclient.HasCode(err, schemaclient.SubjectNotFound, schemaclient.VersionNotFound,
		schemaclient.SchemaNotFound, schemaclient.SubjectDeleted) {
		return nil
	}
	return err
}
