package gcsstore

import (
	"context"
	"errors"
	"fmt"
	"html"
	"net/http"
	"net/url"
	"strings"

	"google.golang.org/api/googleapi"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/s3code"
)

// mapError converts a library error, which must not be nil. The store reports anything missing with
// the same reason, so this returns ErrNoBucket unless the message names an object. Requests for
// objects and uploads refine that.
func mapError(ctx context.Context, op, key string, err error) *objectstore.Error {
	e := &objectstore.Error{Kind: objectstore.ErrUnavailable, Err: err}
	if ctx.Err() != nil {
		e.Err = context.Cause(ctx)
	} else if typed, ok := errors.AsType[*objectstore.Error](err); ok {
		*e = *typed
	} else if response, ok := errors.AsType[*googleapi.Error](err); ok {
		e = mapResponse(response)
	} else if u, ok := errors.AsType[*url.Error](err); ok {
		e.Err = u.Err // the URL of a resumable upload is a credential
	}
	e.Op, e.Key = op, key
	return e
}

func mapResponse(r *googleapi.Error) *objectstore.Error {
	reason, message := parseResponse(r)
	e := &objectstore.Error{
		Kind: s3code.Kind(r.Code, reason), Status: r.Code, Code: reason, Err: s3code.MessageError(reason, message),
	}
	mentions := func(text string) bool { return strings.Contains(strings.ToLower(reason+" "+message), text) }
	switch r.Code {
	case http.StatusBadRequest:
		if mentions("crc32c") {
			e.Kind = objectstore.ErrCorrupt
		}
	case http.StatusUnauthorized:
		e.Code = objectstore.CodeExpiredToken // the transport gets a new token for the retry
		e.Advice = "the store does not accept the credentials: " + credentialsAdvice
	case http.StatusForbidden:
		switch {
		case mentions("ratelimitexceeded"):
			e.Kind = objectstore.ErrThrottled
		case mentions("storage.objects."):
			e.Advice = "a permission is missing: grant roles/storage.objectUser on the bucket"
		case mentions("scope"):
			e.Advice = "this machine's access scopes are too narrow: give it the cloud-platform scope"
		}
	case http.StatusNotFound:
		if strings.HasPrefix(message, "No such object") {
			e.Kind = objectstore.ErrNotFound
		} else if reason == "notFound" {
			e.Kind = objectstore.ErrNoBucket
			e.Advice = "there is no such bucket: create it, or correct its name in the URL"
		}
	case http.StatusPreconditionFailed:
		e.Kind = objectstore.ErrDenied                            // unless confirmExists finds the object
		if reason == conditionNotMet && !mentions("constraint") { // organization policies use this status too
			e.Advice = "a federated identity, such as that of a GKE pod, needs uniform bucket-level access: " +
				"enable it on the bucket"
		}
	case http.StatusGone: // the store lost an upload in progress
		e.Kind = objectstore.ErrUnavailable
	}
	return e
}

const conditionNotMet = "conditionNotMet"

// confirmExists turns the refusal of a conditional write into ErrExists if the object is there. The
// store gives the same response to an identity that may not use the bucket.
func (s *Store) confirmExists(ctx context.Context, opts objectstore.PutOptions, e *objectstore.Error) error {
	if !opts.IfAbsent || e.Code != conditionNotMet {
		return e
	}
	switch _, err := s.Head(ctx, e.Key); {
	case err == nil:
		e.Kind, e.Advice = objectstore.ErrExists, ""
	case !errors.Is(err, objectstore.ErrNotFound) && !errors.Is(err, objectstore.ErrDenied):
		return mapError(ctx, e.Op, e.Key, err)
	}
	return e
}

// parseResponse extracts an error's reason and message. The library leaves the errors of downloads
// unparsed, and those may be plain text.
func parseResponse(r *googleapi.Error) (reason, message string) {
	_ = errors.As(googleapi.CheckResponseWithBody(&http.Response{StatusCode: r.Code}, []byte(r.Body)), &r)
	if len(r.Errors) > 0 {
		reason = r.Errors[0].Reason
	}
	if message = r.Message; message == "" && !strings.HasPrefix(r.Body, "<") {
		message = html.UnescapeString(r.Body)
	}
	return reason, oneLine(message)
}

// mapObjectError is mapError for a request that names an object. If the response does not say what
// is missing, a listing shows whether the bucket exists.
func (s *Store) mapObjectError(ctx context.Context, op, key string, err error) error {
	e := mapError(ctx, op, key, err)
	if errors.Is(e, objectstore.ErrNoBucket) {
		if _, err := s.List(ctx, key, "", 1); err != nil {
			return mapError(ctx, op, key, err)
		}
		e.Kind, e.Advice = objectstore.ErrNotFound, ""
	}
	return e
}

// mapDownloadError is mapError for a download. A 404 in plain text may come from a proxy, so Head
// has to confirm it.
func (s *Store) mapDownloadError(ctx context.Context, key string, err error) error {
	e := mapError(ctx, "get", key, err)
	if e.Status == http.StatusNotFound && !errors.Is(e, objectstore.ErrNotFound) {
		if _, err := s.Head(ctx, key); err != nil {
			return mapError(ctx, "get", key, err)
		}
		e.Kind, e.Advice = objectstore.ErrUnavailable, ""
	}
	return e
}

// badResponse reports a response that has a successful status but cannot be used.
func badResponse(op, key, problem string) error {
	return objectstore.Fail(op, key, objectstore.ErrUnavailable, errors.New(problem))
}

func oneLine(s string) string { return fmt.Sprintf("%.1000s", strings.Join(strings.Fields(s), " ")) }
