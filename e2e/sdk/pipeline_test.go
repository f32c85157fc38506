package sdk

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/codec"
)

type transportFunc func(*http.Request) (*http.Response, error)

func (f transportFunc) RoundTrip(r *http.Request) (*http.Response, error) { return f(r) }

// The response for the fifth batch is lost. Before its resend, the sixth is stored, the range
// splits, and the broker restarts.
func TestResendBehindANewerBatchCountsAsStored(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-P1", "INV-P9")
	s, direct := startOrders(t, 1, 0)
	queued, followed, changed := make(chan struct{}), make(chan struct{}), make(chan struct{})
	link := transportFunc(func(r *http.Request) (*http.Response, error) {
		var req v1.ProduceRequest
		if path.Base(r.URL.Path) == "Produce" {
			<-queued
			body, err := io.ReadAll(r.Body)
			if err := errors.Join(err, r.Body.Close(), proto.Unmarshal(body, &req)); err != nil {
				return nil, err
			}
			r = r.Clone(r.Context())
			r.Body = io.NopCloser(bytes.NewReader(body))
		}
		res, err := http.DefaultTransport.RoundTrip(r)
		switch after := req.GetAfterSequence(); {
		case after == 5:
			close(followed)
		case after == 4 && err == nil:
			<-changed
			return nil, errors.Join(syscall.ECONNRESET, res.Body.Close())
		}
		return res, err
	})
	c, err := client.New(client.Config{
		Servers: []string{s.URL()}, HTTPClient: &http.Client{Transport: link}, MaxBatchRecords: 1,
		RequestTimeout: time.Hour, DeliveryTimeout: 2 * time.Hour,
	})
	requireOK(t, err)
	var results [12]client.Result
	for i := range results {
		record := client.Record{Key: []byte("k"), Value: fmt.Append(nil, i)}
		requireOK(t, c.ProduceAsync(t.Context(), "orders", record, func(r client.Result) { results[i] = r }))
	}
	close(queued)
	select {
	case <-followed:
	case <-time.After(time.Minute):
		t.Error("the sixth batch was not sent ahead")
	}
	topic, err := direct.Admin().DescribeTopic(t.Context(), &v1.DescribeTopicRequest{Name: "orders"})
	requireOK(t, err)
	_, err = direct.Admin().SplitRange(t.Context(),
		&v1.SplitRangeRequest{Topic: "orders", Range: topic.GetRanges()[0].GetId()})
	requireOK(t, errors.Join(err, s.Restart()))
	close(changed)
	requireOK(t, c.Close(t.Context()))
	expectValues(t, newMember(t, direct, "bills", client.GroupConfig{ExitAtEnd: true}), 0, "0 1 2 3 4 5 6 7 8 9 10 11")
	consumer, err := direct.Consume("orders", client.ConsumeConfig{ExitAtEnd: true})
	requireOK(t, err)
	i := 0
	for r, err := range consumer.Records(t.Context()) {
		requireOK(t, errors.Join(err, results[i].Err))
		if !results[i].AppendTime.Equal(r.AppendTime) || (i == 4 && !results[i].Duplicate) {
			t.Errorf("record %d was appended at %s, but its result is %+v", i, r.AppendTime, results[i])
		}
		i++
	}
}

func TestPagesThatWereOnlyFetchedAreNotCommitted(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-G12")
	s, direct := startOrders(t, 1, 0)
	noise := client.Header{Key: "noise", Value: make([]byte, 200<<10)}
	rand.Read(noise.Value) // never fails
	for i := range 8 {
		record := client.Record{Value: fmt.Append(nil, i), Headers: []client.Header{noise}}
		requireOK(t, direct.Produce(t.Context(), "orders", record))
	}
	var announcements atomic.Int32
	c := dialThrough(t, transportFunc(func(r *http.Request) (*http.Response, error) {
		res, err := http.DefaultTransport.RoundTrip(r)
		if err == nil && res.Header.Get(codec.NextCursorHeader) != "" {
			announcements.Add(1)
		}
		return res, err
	}), s.URL())
	m := newMember(t, c, "bills", client.GroupConfig{MaxRecords: 1})
	for r, err := range m.Records(t.Context()) {
		requireOK(t, err)
		if string(r.Value) == "2" {
			break
		}
	}
	requireOK(t, m.Leave(t.Context()))
	if n := announcements.Load(); n < 3 {
		t.Errorf("%d pages announced their cursor", n)
	}
	expectValues(t, newMember(t, c, "bills", client.GroupConfig{MaxRecords: 1, ExitAtEnd: true}), 0, "2 3 4 5 6 7")
}
