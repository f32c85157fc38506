package memstore

import (
	"maps"
	"strings"

	"github.com/malachilog/malachi/tiering/objectstore"
)

// Op names a request.
type Op string

// The requests.
const (
	Any      Op = ""
	Put      Op = "put"
	Get      Op = "get"
	Head     Op = "head"
	List     Op = "list"
	Delete   Op = "delete"
	Start    Op = "start upload"
	PutPart  Op = "put part"
	Parts    Op = "list parts"
	Complete Op = "complete"
	Abort    Op = "abort"
	Uploads  Op = "list uploads"
	Rules    Op = "rules"
)

// FaultKind is a way to misbehave.
type FaultKind uint8

// Fault kinds.
const (
	// Throttle503 rejects the request with SlowDown.
	Throttle503 FaultKind = iota + 1
	// Internal500 rejects the request with an internal error.
	Internal500
	// Denied403: nothing is done.
	Denied403
	// Expired403: the credentials have expired; nothing is done.
	Expired403
	// Conflict409: another conditional request runs at the same time; nothing is done.
	Conflict409
	// Precondition412: a put is refused as if there were an object.
	Precondition412
	// HangBefore never responds and has no effect.
	HangBefore
	// HangAfterHeaders performs the request, then stalls mid-body or never responds.
	HangAfterHeaders
	// LostReply performs the request and drops the response.
	LostReply
	// ShortBody ends a body halfway, without an error.
	ShortBody
	// WrongBody flips a bit in a response body or in a stored put.
	WrongBody
	// StaleList: a list shows what was there when the fault was injected.
	StaleList
	// Delayed: what is put is not seen by Get, Head and List until Reveal.
	Delayed
	// DeleteNothing: a deletion is reported and not done.
	DeleteNothing
	// DeleteSome fails every second key of a delete, within a 200 response.
	DeleteSome
	// Twice completes a multipart upload twice, like a retrying proxy, and returns the second
	// response.
	Twice
	// Unconditional: IfAbsent is ignored, and what is there replaced.
	Unconditional
	// Archived fails Get as for an archived object. Head and List still work.
	Archived
	// Invalid400 rejects the request as unsupported, as for an unknown storage class.
	Invalid400
)

// Fault describes a fault and the requests that it affects.
type Fault struct {
	Kind FaultKind
	// Op is the operation to match, or Any.
	Op Op
	// Prefix is the key prefix to match.
	Prefix string
	// Skip is the number of matching requests to let through first.
	Skip int
	// Times limits the affected requests. 0 is unlimited.
	Times int
}

type activeFault struct {
	Fault
	hits  int
	stale map[string]object
}

// Inject adds a fault. If several match a request, the earliest applies.
func (s *Store) Inject(f Fault) {
	s.mu.Lock()
	defer s.mu.Unlock()
	a := &activeFault{Fault: f}
	if f.Kind == StaleList {
		a.stale = maps.Clone(s.objects)
	}
	s.faults = append(s.faults, a)
}

// Heal removes all faults and returns how many requests they affected, so that tests can check that
// a fault fired.
func (s *Store) Heal() (met int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, f := range s.faults {
		met += max(0, f.hits-f.Skip)
	}
	s.faults = nil
	return met
}

// Reveal shows what Delayed has hidden.
func (s *Store) Reveal() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for key, o := range s.objects {
		o.hidden = false
		s.objects[key] = o
	}
}

// matchFault returns the fault for a request, if any. Called with mu held.
func (s *Store) matchFault(op Op, key string) *activeFault {
	for _, f := range s.faults {
		matchesRequest := (f.Op == Any || f.Op == op) && strings.HasPrefix(key, f.Prefix)
		isUsedUp := f.Times > 0 && f.hits == f.Skip+f.Times
		if !matchesRequest || isUsedUp {
			continue
		}
		f.hits++
		if f.hits > f.Skip {
			return f
		}
	}
	return nil
}

func (a *activeFault) kind() FaultKind {
	if a == nil {
		return 0
	}
	return a.Kind
}

func (a *activeFault) snapshot(now map[string]object) map[string]object {
	if a.kind() == StaleList {
		return a.stale
	}
	return now
}

func responseError(op Op, key string, kind error, status int, code string) error {
	return &objectstore.Error{Op: string(op), Key: key, Kind: kind, Status: status, Code: code, RequestID: "mem"}
}

// rejection returns the error of a fault that rejects the request.
func (a *activeFault) rejection(op Op, key string) error {
	switch a.kind() {
	case Throttle503:
		return responseError(op, key, objectstore.ErrThrottled, 503, "SlowDown")
	case Internal500:
		return responseError(op, key, objectstore.ErrUnavailable, 500, "InternalError")
	case Denied403:
		return responseError(op, key, objectstore.ErrDenied, 403, "AccessDenied")
	case Expired403:
		return responseError(op, key, objectstore.ErrDenied, 403, objectstore.CodeExpiredToken)
	case Invalid400:
		return responseError(op, key, objectstore.ErrInvalid, 400, "InvalidStorageClass")
	case Archived:
		return responseError(op, key, objectstore.ErrDenied, 403, objectstore.CodeArchived)
	case Conflict409:
		return responseError(op, key, objectstore.ErrUnavailable, 409, "ConditionalRequestConflict")
	case Precondition412:
		return responseError(op, key, objectstore.ErrExists, 412, "PreconditionFailed")
	}
	return nil
}
