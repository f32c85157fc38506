package schemaclient

import (
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"
)

// reply is a Doer that gives one response, and remembers the request.
type reply struct {
	status    int
	body, got string
}

func (r *reply) Do(req *http.Request) (*http.Response, error) {
	r.got = req.Method + " " + req.URL.RequestURI()
	if req.Body != nil {
		body, _ := io.ReadAll(req.Body)
		r.got += " " + string(body)
	}
	return &http.Response{StatusCode: r.status, Body: io.NopCloser(strings.NewReader(r.body))}, nil
}

func TestSubjectIsOneSegmentOfThePath(t *testing.T) {
	r := &reply{status: 200, body: `{"id":7,"schema":"\"int\""}`}
	c := New(r, "http://localhost/registry/")
	v, err := c.GetVersion(t.Context(), "a/b?.proto", Latest, true)
	if err != nil || v.Type != "AVRO" || r.got != "GET /registry/subjects/a%2Fb%3F.proto/versions/latest?deleted=true" {
		t.Errorf("%+v, %v after %s", v, err, r.got)
	}
	_, err = c.Import(t.Context(), Version{Subject: "..", Number: 2, ID: 7, Schema: Schema{Text: "x"}})
	if err != nil || r.got != `POST /registry/subjects/%2E%2E/versions {"version":2,"id":7,"schema":"x"}` {
		t.Errorf("%v after %s", err, r.got)
	}
}

func TestRefusalsAreTyped(t *testing.T) {
	r := &reply{status: 404, body: `{"error_code":40408,"message":"none"}`}
	c := New(r, "http://localhost")
	if _, err := c.ListVersions(t.Context(), "a", false); !HasCode(err, CompatibilityNotSet) || err.Error() != "none" {
		t.Error(err)
	}
	if level, err := c.GetCompatibility(t.Context(), "a", false); level != "" || err != nil {
		t.Errorf("a subject without a level has %q, %v", level, err)
	}
	r.body = "<html>"
	_, err := c.GetMode(t.Context(), "a", false)
	if e, ok := errors.AsType[*Error](err); !ok || e.Status != 404 || e.Code != 0 {
		t.Errorf("a page of a proxy gives %v", err)
	}
	r.status = 200
	if _, err := c.ListSubjects(t.Context(), false); err == nil {
		t.Error("a web page is taken for a list of subjects")
	}
}
