package rest

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// Confluent's error codes. Each starts with its HTTP status, which can also be a code by itself.
const (
	codeUnauthenticated      = 40101
	codeDenied               = 40301
	codeSubjectNotFound      = 40401
	codeVersionNotFound      = 40402
	codeSchemaNotFound       = 40403
	codeSubjectDeleted       = 40404
	codeSubjectNotDeleted    = 40405
	codeVersionDeleted       = 40406
	codeVersionNotDeleted    = 40407
	codeNoCompatibility      = 40408
	codeNoMode               = 40409
	codeInvalidSchema        = 42201
	codeInvalidVersion       = 42202
	codeInvalidCompatibility = 42203
	codeInvalidMode          = 42204
	codeNotPermitted         = 42205
	codeReferenced           = 42206
	codeInvalidSubject       = 42208
	codeTooLarge             = 42209
	codeInternal             = 50001
)

var errNoMemory = fmt.Errorf("no memory for the response: %w", storage.ErrOverloaded)

// codedError has its code of the API. The cause gives the audit log and the metrics a Reason.
type codedError struct {
	code int
	error
}

func (e codedError) Unwrap() error { return e.error }

func withCode(code int, err error) error { return codedError{code, err} }

func statusOf(code int) int {
	if code < 1000 {
		return code
	}
	return code / 100
}

func fail(code int, format string, args ...any) error {
	reason := v1.Reason_INVALID_ARGUMENT
	if statusOf(code) == http.StatusNotFound {
		reason = v1.Reason_SCHEMA_NOT_FOUND
	} else if code == codeNotPermitted {
		reason = v1.Reason_CONFLICT
	}
	return withCode(code, rpc.Fail(reason, nil, format, args...))
}

// explain gives a code to the errors of package registry that package rpc does not know.
func (c *call) explain(err error) error {
	name, deleted, notDeleted := fmt.Sprintf("subject %.200q", c.subject), codeSubjectDeleted, codeSubjectNotDeleted
	if c.version > 0 {
		name, deleted, notDeleted = fmt.Sprint(name, ", version ", c.version), codeVersionDeleted, codeVersionNotDeleted
	}
	for cause, code := range map[error]int{
		registry.ErrSubjectNotFound: codeSubjectNotFound, registry.ErrVersionNotFound: codeVersionNotFound,
		registry.ErrDeleted: deleted, registry.ErrNotDeleted: notDeleted,
	} {
		if errors.Is(err, cause) {
			return fail(code, "%s: %v", name, err)
		}
	}
	return err
}

// chooseCode also sets Retry-After if the error is retryable.
func chooseCode(header http.Header, err error) int {
	coded, isCoded := errors.AsType[codedError](err)
	switch status := rpc.ChooseHTTPStatus(header, err); {
	case isCoded:
		return coded.code
	case rpc.Retryable(err):
		return status
	case status == http.StatusUnauthorized:
		return codeUnauthenticated
	case status == http.StatusForbidden:
		return codeDenied
	case status == http.StatusRequestEntityTooLarge:
		return codeTooLarge
	case errors.As(err, new(*registry.Incompatible)):
		return http.StatusConflict
	case errors.Is(err, registry.ErrReferenced):
		return codeReferenced
	case errors.Is(err, storage.ErrConflict), status == http.StatusConflict: // 409 would mean incompatible
		return codeNotPermitted
	case errors.Is(err, storage.ErrInvalid):
		return codeInvalidSchema
	case status == http.StatusInternalServerError:
		return codeInternal
	default:
		return status
	}
}

func writeError(w http.ResponseWriter, r *http.Request, err error) {
	_, text, _, _ := rpc.Describe(err)
	code := chooseCode(w.Header(), err)
	if code == codeUnauthenticated {
		text += " (the key can also be the password of Basic authentication)"
	}
	setHeaders(w, r)
	w.WriteHeader(statusOf(code))
	_ = json.NewEncoder(w).Encode(map[string]any{"error_code": code, "message": text}) // the status alone is correct
}
