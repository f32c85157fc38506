package rpc

import (
	"encoding/json"
	"net/http"
	"strconv"
	"time"

	"connectrpc.com/connect/v2"
)

// permanentStatus has the statuses of errors that a retry does not fix.
var permanentStatus = map[connect.Code]int{
	connect.CodeInvalidArgument:    http.StatusBadRequest,
	connect.CodeOutOfRange:         http.StatusBadRequest,
	connect.CodeUnauthenticated:    http.StatusUnauthorized,
	connect.CodePermissionDenied:   http.StatusForbidden,
	connect.CodeNotFound:           http.StatusNotFound,
	connect.CodeAlreadyExists:      http.StatusConflict,
	connect.CodeFailedPrecondition: http.StatusConflict,
	connect.CodeResourceExhausted:  http.StatusRequestEntityTooLarge,
}

// ChooseHTTPStatus returns the status of an error on a plain HTTP route, and sets Retry-After if it
// is retryable. Senders decide by the status alone, so 429 never means a fixed limit, unlike in
// Connect.
func ChooseHTTPStatus(header http.Header, err error) int {
	code, _, detail, _ := Describe(err)
	if !Retryable(err) {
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

// WriteJSONError fails a request on a plain HTTP route, and appends advice to the message.
func WriteJSONError(w http.ResponseWriter, err error, advice string) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(ChooseHTTPStatus(w.Header(), err))
	_, _ = w.Write(append(encodeJSONError(err, advice), '\n')) // the status alone is correct
}

// encodeJSONError returns an error as one line of JSON.
func encodeJSONError(err error, advice string) []byte {
	code, text, detail, _ := Describe(err)
	line, _ := json.Marshal(struct { // these types always encode
		Code           string            `json:"code"`
		Message        string            `json:"message"`
		Reason         string            `json:"reason"`
		Metadata       map[string]string `json:"metadata,omitempty"`
		OutcomeUnknown bool              `json:"outcomeUnknown,omitempty"`
	}{code.String(), text + advice, detail.GetReason().String(), detail.GetMetadata(), detail.GetOutcomeUnknown()})
	return line
}
