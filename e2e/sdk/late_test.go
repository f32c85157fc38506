package sdk

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// A record's first attempt arrives after both its retry and a newer record with the same key.
func TestDelayedAttemptIsNotStored(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-C5")
	s := clienttest.Start(t)
	s.Client(t, "t")
	broker, err := url.Parse(s.URL())
	if err != nil {
		t.Fatal(err)
	}
	held := make(chan *http.Request, 1)
	var calls atomic.Int32
	pass := httputil.NewSingleHostReverseProxy(broker)
	slow := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != malachiv1connect.ProduceServiceProduceProcedure || calls.Add(1) > 1 {
			pass.ServeHTTP(w, r)
			return
		}
		body, err := io.ReadAll(r.Body)
		late, lerr := http.NewRequestWithContext(context.WithoutCancel(t.Context()), r.Method, s.URL()+r.URL.Path,
			bytes.NewReader(body))
		if err != nil || lerr != nil {
			t.Errorf("hold the first attempt: %v, %v", err, lerr)
			return
		}
		late.Header = r.Header.Clone()
		held <- late
		<-r.Context().Done()
	}))
	t.Cleanup(slow.Close)
	c, err := client.New(client.Config{Servers: []string{slow.URL}, RequestTimeout: time.Second})
	if err != nil {
		t.Fatal(err)
	}
	for _, v := range []string{"old", "new"} {
		if err := c.Produce(t.Context(), "t", client.Record{Key: []byte("balance"), Value: []byte(v)}); err != nil {
			t.Fatal(err)
		}
	}
	res, err := http.DefaultClient.Do(<-held)
	if err != nil {
		t.Fatal(err)
	}
	answer, err := io.ReadAll(res.Body)
	if err := res.Body.Close(); err != nil {
		t.Error(err)
	}
	if err != nil || !strings.Contains(string(answer), "newer batch") {
		t.Errorf("the late attempt got %s, %q, %v, want a refusal", res.Status, answer, err)
	}
	k, err := c.Consume("t", client.ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	for r, err := range k.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, string(r.Value))
	}
	if !slices.Equal(got, []string{"old", "new"}) {
		t.Errorf("the topic has %q", got)
	}
	if err := c.Close(t.Context()); err != nil {
		t.Error(err)
	}
}
