package ingest

import (
	"net/http"

	"google.golang.org/genproto/googleapis/rpc/status"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

func writeJSONError(w http.ResponseWriter, _ *http.Request, err error) {
	advice := ""
	if _, _, detail, _ := rpc.Describe(err); detail.GetMetadata()["limit"] == storage.LimitBody.Name {
		advice = "; malachi produce --file reads a file of any size"
	}
	rpc.WriteJSONError(w, err, advice)
}

// writeOTLPError responds with a google.rpc.Status, as OTLP requires.
func writeOTLPError(w http.ResponseWriter, r *http.Request, err error) {
	code, text, _, _ := rpc.Describe(err)
	writeOTLP(w, r, rpc.ChooseHTTPStatus(w.Header(), err), &status.Status{Code: int32(code), Message: text})
}

func invalid(format string, args ...any) error {
	return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, format, args...)
}
