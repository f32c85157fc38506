package buckets

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/malachilog/malachi/tiering/doctor"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

const (
	// failuresToReport is how many attempts in a row must fail, unless they are refused or stall.
	failuresToReport = 3
	// A failure that no later request has cleared is reported for this long. A refusal by one of
	// the cluster's own buckets outlasts the interval between two sweeps. The source of a restore
	// may never get another request.
	failureShownFor, refusalShownFor = 2 * time.Minute, 2 * time.Hour
)

// requestFaults remembers the kinds of request that currently fail. It is safe for concurrent use.
type requestFaults struct {
	mu   sync.Mutex
	byOp map[string]requestFault
}

type requestFault struct {
	err      error
	failures int
	at       time.Time
	refused  bool
}

// observe notes the result of one attempt.
func (f *requestFaults) observe(op string, err error, now time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.byOp == nil {
		f.byOp = map[string]requestFault{}
	}
	switch {
	case errors.Is(err, context.Canceled):
	case errors.Is(err, objectstore.ErrDenied), errors.Is(err, objectstore.ErrNoBucket),
		errors.Is(err, objectstore.ErrInvalid) && op == "list": // other requests can be at fault themselves
		f.byOp[op] = requestFault{err, failuresToReport, now, true}
	case errors.Is(err, retry.ErrStalled):
		f.byOp[op] = requestFault{err, failuresToReport, now, false}
	case errors.Is(err, objectstore.ErrThrottled), objectstore.Unknown(err):
		last := f.byOp[op]
		if now.Sub(last.at) >= failureShownFor {
			last.failures = 0
		}
		f.byOp[op] = requestFault{err, last.failures + 1, now, false}
	default:
		delete(f.byOp, op)
	}
}

// list returns the errors of the kinds of request that keep failing.
func (f *requestFaults) list(now time.Time, isOwn bool) map[string]error {
	f.mu.Lock()
	defer f.mu.Unlock()
	failing := map[string]error{}
	for op, fault := range f.byOp {
		age := now.Sub(fault.at)
		isRecent := age < failureShownFor
		isLastingRefusal := isOwn && fault.refused && age < refusalShownFor
		if fault.failures >= failuresToReport && (isRecent || isLastingRefusal) {
			failing[op] = fault.err
		}
	}
	return failing
}

// describe names the failing requests, the causes and the fixes, or returns "".
func (f *requestFaults) describe(now time.Time, isOwn bool) string {
	var all []string
	recent := f.list(now, false)
	for op, err := range f.list(now, isOwn) {
		text := doctor.Explain(err)
		if !strings.HasPrefix(text, op+" ") {
			text = op + ": " + text
		}
		if op == "delete" && errors.Is(err, objectstore.ErrDenied) { // the next one may be an hour away
			text += ", then run `malachi sweep`"
		}
		// A probe must not clear it: a bucket can refuse only some keys or storage classes.
		if recent[op] == nil {
			text += " (this broker has not retried in the last 2 minutes)"
		}
		all = append(all, text)
	}
	slices.Sort(all)
	return strings.Join(all, "; ")
}
