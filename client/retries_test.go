package client

import (
	"cmp"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// TestErrorsFollowTheSharedRetryTable reads the table that the other SDKs' tests read.
func TestErrorsFollowTheSharedRetryTable(t *testing.T) {
	var rules []struct {
		Name, Code                string
		Response                  *rawResponse
		Detail                    json.RawMessage
		Temporary, OutcomeUnknown bool
	}
	table, err := os.ReadFile("../sdk/testdata/retries.json")
	if err == nil {
		err = json.Unmarshal(table, &rules)
	}
	if err != nil {
		t.Fatal(err)
	}
	listed := map[malachiv1.Reason]bool{}
	for _, rule := range rules {
		details := ""
		if rule.Detail != nil {
			var detail malachiv1.ErrorDetail
			if err := protojson.Unmarshal(rule.Detail, &detail); err != nil {
				t.Fatal(err)
			}
			listed[detail.GetReason()] = true
			value, _ := proto.Marshal(&detail)
			details = fmt.Sprintf(`{"type":"malachi.v1.ErrorDetail","value":%q}`,
				base64.RawStdEncoding.EncodeToString(value))
		}
		body := fmt.Sprintf(`{"code":%q,"details":[%s]}`, rule.Code, details)
		refusal := &rawResponse{http.StatusInternalServerError, "application/json", body}
		got := AsError("call", callWithResponse(t, cmp.Or(rule.Response, refusal), func(c *Client) error {
			_, err := c.Admin().CreateTopic(t.Context(), &malachiv1.CreateTopicRequest{})
			return err
		}))
		if got.Temporary() != rule.Temporary || got.OutcomeUnknown != rule.OutcomeUnknown {
			t.Errorf("%s: temporary is %v and outcome unknown is %v", rule.Name, got.Temporary(), got.OutcomeUnknown)
		}
	}
	for number, name := range malachiv1.Reason_name {
		if !listed[malachiv1.Reason(number)] {
			t.Errorf("add the reason %s to sdk/testdata/retries.json", name)
		}
	}
}

func TestPageOfAProxyIsNoRejection(t *testing.T) {
	for status, isTemporary := range map[int]bool{http.StatusUnauthorized: false, http.StatusNotFound: true} {
		got := AsError("call", callWithResponse(t, &rawResponse{status, "text/plain", "no"}, func(c *Client) error {
			_, err := c.Admin().CreateTopic(t.Context(), &malachiv1.CreateTopicRequest{})
			return err
		}))
		if got.Temporary() != isTemporary || !got.OutcomeUnknown {
			t.Errorf("status %d: got %#v, want an unknown outcome, and a temporary error: %t", status, got, isTemporary)
		}
	}
}

func TestTruncatedBundleResponseIsRetried(t *testing.T) {
	for _, body := range []string{"", "\x00\x00", "\x00\x00\x00\x00\x09ab", "\x00\x00\x00\x00\x00"} {
		response := &rawResponse{http.StatusOK, "application/connect+proto", body}
		got := AsError("produce", callWithResponse(t, response, func(c *Client) error {
			return (&bundle{}).exchange(t.Context(), c.brokers.pick(0))
		}))
		if got == nil || !got.Temporary() || !got.OutcomeUnknown {
			t.Errorf("%q: got %v, want got set, Temporary and OutcomeUnknown", body, got)
		}
	}
}

type rawResponse struct {
	Status     int
	Type, Body string
}

// callWithResponse makes a call to a server that has only one response.
func callWithResponse(t *testing.T, response *rawResponse, call func(*Client) error) error {
	t.Helper()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", response.Type)
		w.WriteHeader(response.Status)
		_, _ = w.Write([]byte(response.Body))
	}))
	defer server.Close()
	c, err := New(Config{Servers: []string{server.URL}})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = c.Close(t.Context()) }()
	return call(c)
}
