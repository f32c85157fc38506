// Package httperror writes the errors of plain HTTP routes, whose clients act on the status.
package httperror

import (
	"encoding/json"
	"net/http"
	"strconv"
	"time"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/services/rpc"
)

// permanentStatus has the statuses of errors that a retry does not fix.
var permanentStatus = map[connect.Code]int{
	connect.CodeInvalidArgument:   http.StatusBadRequest,
	connect.CodeUnauthenticated:   http.StatusUnauthorized,
	connect.CodePermissionDenied:  http.StatusForbidden,
	connect.CodeNotFound:          http.StatusNotFound,
	connect.CodeResourceExhausted: http.StatusRequestEntityTooLarge,
}

// ChooseStatus returns the status of an error, and sets Retry-After if it is retryable. Senders
// decide by the status alone, so 429 never means a fixed limit, unlike in Connect.
func ChooseStatus(header http.Header, err error) int {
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

// WriteJSON responds with an error, and appends advice to its message.
func WriteJSON(w http.ResponseWriter, err error, advice string) {
	code, text, detail, _ := rpc.Describe(err)
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(ChooseStatus(w.Header(), err))
	_ = json.NewEncoder(w).Encode(struct { // the status alone is correct
		Code           string            `json:"code"`
		Message        string            `json:"message"`
		Reason         string            `json:"reason"`
		Metadata       map[string]string `json:"metadata,omitempty"`
		OutcomeUnknown bool              `json:"outcomeUnknown,omitempty"`
	}{code.String(), text + advice, detail.GetReason().String(), detail.GetMetadata(), detail.GetOutcomeUnknown()})
}
