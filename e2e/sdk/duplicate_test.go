package sdk

import (
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// The range splits and the broker restarts before the retry. The record must be stored once, with
// or without a key, and reported as a duplicate.
func TestRetryAfterLostResponseIsDeduplicated(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-P1", "INV-P5")
	s := clienttest.Start(t)
	direct := s.Client(t, "t")
	broker, err := url.Parse(s.URL())
	if err != nil {
		t.Fatal(err)
	}
	var lose atomic.Bool
	pass := httputil.NewSingleHostReverseProxy(broker)
	lossy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != malachiv1connect.ProduceServiceProduceProcedure || !lose.CompareAndSwap(true, false) {
			pass.ServeHTTP(w, r)
			return
		}
		pass.ServeHTTP(httptest.NewRecorder(), r)
		topic, err := direct.Admin().DescribeTopic(t.Context(), &v1.DescribeTopicRequest{Name: "t"})
		if err == nil {
			for _, old := range topic.GetRanges() {
				if old.GetState() == v1.Range_ACTIVE && err == nil {
					_, err = direct.Admin().SplitRange(t.Context(), &v1.SplitRangeRequest{
						Topic: "t", Range: old.GetId(),
					})
				}
			}
		}
		if err == nil {
			err = s.Restart()
		}
		if err != nil {
			t.Errorf("split and restart: %v", err)
		}
		panic(http.ErrAbortHandler)
	}))
	t.Cleanup(lossy.Close)
	for _, key := range [][]byte{[]byte("k"), nil} {
		for _, lost := range []bool{false, true} {
			// Its first lane stays with the broker that it was given.
			c, err := client.New(client.Config{Servers: []string{lossy.URL}})
			if err != nil {
				t.Fatal(err)
			}
			lose.Store(lost)
			reported := make(chan client.Result, 1)
			if err := c.ProduceAsync(t.Context(), "t", client.Record{Key: key, Value: []byte("v")},
				func(r client.Result) { reported <- r }); err != nil {
				t.Fatal(err)
			}
			select {
			case r := <-reported:
				if r.Err != nil || r.Duplicate != lost || r.AppendTime.IsZero() {
					t.Errorf("key %q, answer lost %v: %+v", key, lost, r)
				}
			case <-time.After(time.Minute):
				t.Fatal("timed out waiting for a result")
			}
			if err := c.Close(t.Context()); err != nil {
				t.Error(err)
			}
			if lose.Load() {
				t.Error("no answer was lost")
			}
		}
	}
	k, err := direct.Consume("t", client.ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	n := 0
	for _, err := range k.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		n++
	}
	if n != 4 {
		t.Errorf("4 records were written, %d are there", n)
	}
}
