package ingest

import (
	"encoding/json"
	"net/http"
	"strconv"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/genproto/googleapis/rpc/status"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
)

// permanentStatus has the statuses of errors that a retry does not fix.
var permanentStatus = map[connect.Code]int{
	connect.CodeInvalidArgument:   http.StatusBadRequest,
	connect.CodeUnauthenticated:   http.StatusUnauthorized,
	connect.CodePermissionDenied:  http.StatusForbidden,
	connect.CodeNotFound:          http.StatusNotFound,
	connect.CodeResourceExhausted: http.StatusRequestEntityTooLarge,
}

// chooseStatus returns the status of an error, and sets Retry-After if it is retryable. Senders
// decide by the status alone, so 429 never means a fixed limit, unlike in Connect.
func chooseStatus(header http.Header, err error) int {
	code, _, detail, _ := rpc.Describe(err)
	if !rpc.Retryable(err) {
		if permanent, ok := permanentStatus[code]; ok {
			return permanent
		}
		return http.StatusInternalServerError
	}
	seconds := (detail.GetRetryDelay().AsDuration() + time.Second - 1) / time.Second
	header.Set("Retry-After", strconv.Itoa(max(1, int(seconds))))
	if code == connect.CodeResourceExhausted {
		return http.StatusTooManyRequests
	}
	return http.StatusServiceUnavailable
}

func writeJSONError(w http.ResponseWriter, _ *http.Request, err error) {
	code, text, detail, _ := rpc.Describe(err)
	if detail.GetMetadata()["limit"] == storage.LimitBody.Name {
		text += "; malachi produce --file reads a file of any size"
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(chooseStatus(w.Header(), err))
	_ = json.NewEncoder(w).Encode(struct { // the status alone is correct
		Code           string            `json:"code"`
		Message        string            `json:"message"`
		Reason         string            `json:"reason"`
		Metadata       map[string]string `json:"metadata,omitempty"`
		OutcomeUnknown bool              `json:"outcomeUnknown,omitempty"`
	}{code.String(), text, detail.GetReason().String(), detail.GetMetadata(), detail.GetOutcomeUnknown()})
}

// writeOTLPError responds with a google.rpc.Status, as OTLP requires.
func writeOTLPError(w http.ResponseWriter, r *http.Request, err error) {
	code, text, _, _ := rpc.Describe(err)
	writeOTLP(w, r, chooseStatus(w.Header(), err), &status.Status{Code: int32(code), Message: text})
}

func invalid(format string, args ...any) error {
	return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, format, args...)
}
