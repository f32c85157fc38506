package buckets

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/tiering/objectstore"
)

func TestStatusNamesTheRequestsThatKeepFailing(t *testing.T) {
	var f requestFaults
	now := time.Unix(1, 0)
	expect := func(want string) {
		t.Helper()
		if got := f.describe(now, true); !strings.Contains(got, want) || (got == "") != (want == "") {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	fail := func(op string, kind, cause error, times int) {
		for range times {
			f.observe(op, objectstore.Fail(op, "key", kind, cause), now)
		}
	}
	fail("get", objectstore.ErrUnavailable, context.Canceled, 5)
	fail("head", objectstore.ErrNotFound, nil, 5)
	fail("put", objectstore.ErrThrottled, nil, failuresToReport-1)
	expect("")
	fail("put", objectstore.ErrThrottled, nil, 1)
	expect("put is throttled")
	fail("delete", objectstore.ErrDenied, nil, 1)
	if got := f.describe(now, true); strings.Contains(got, "not retried") {
		t.Errorf("a new refusal is shown as %q", got)
	}
	now = now.Add(time.Hour)
	f.observe("list", nil, now)
	expect("delete is denied: check the credentials")
	expect("has not retried")
	f.observe("delete", nil, now)
	expect("")
}

func TestRefusalByARestoreSourceIsSoonForgotten(t *testing.T) {
	var f requestFaults
	now := time.Now()
	f.observe("get", objectstore.Fail("get", "k", objectstore.ErrNoBucket, nil), now)
	if fresh, old := f.describe(now, false), f.describe(now.Add(failureShownFor), false); fresh == "" || old != "" {
		t.Errorf("at first %q, and later %q", fresh, old)
	}
}
