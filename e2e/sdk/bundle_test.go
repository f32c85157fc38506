package sdk

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// bundleCutter loses the third bundle's response. Until then it holds eight single requests, so
// that the broker counts as busy.
type bundleCutter struct {
	http.Transport
	singles, bundles atomic.Int32
	cut              chan struct{}
}

func (b *bundleCutter) RoundTrip(req *http.Request) (*http.Response, error) {
	if req.URL.Path == malachiv1connect.ProduceServiceProduceProcedure && b.singles.Add(1) <= 8 {
		<-b.cut
	}
	res, err := b.Transport.RoundTrip(req)
	if req.URL.Path == malachiv1connect.BundleServiceProduceManyProcedure && b.bundles.Add(1) == 3 {
		defer close(b.cut)
		if err == nil {
			_, _ = io.Copy(io.Discard, res.Body)
			return nil, errors.Join(io.ErrUnexpectedEOF, res.Body.Close())
		}
	}
	return res, err
}

func TestBundledBatchesReachTheirTopicsOnceAndInOrder(t *testing.T) {
	inv.Covers(t, "INV-P1")
	const topics = 16
	var sent [topics]int
	c := testcluster.New(t, 1)
	c.Start()
	cutter := &bundleCutter{cut: make(chan struct{})}
	t.Cleanup(cutter.CloseIdleConnections)
	sdk := testcluster.OpenClient(t, client.Config{Servers: c.URLs(), HTTPClient: &http.Client{Transport: cutter}})
	for i := range topics {
		name := fmt.Sprint("t", i)
		testcluster.Call(t, sdk.Admin().CreateTopic, &v1.CreateTopicRequest{Name: name, Nonce: name})
	}
	var writers sync.WaitGroup
	for i := range topics {
		writers.Go(func() {
			for ; sent[i] < 3 || cutter.bundles.Load() < 3; sent[i]++ {
				r := client.Record{Key: []byte("k"), Value: fmt.Append(nil, i, sent[i])}
				if err := sdk.Produce(t.Context(), fmt.Sprint("t", i), r); err != nil {
					t.Error(err)
				}
			}
		})
	}
	writers.Wait()
	for i := range topics {
		consumer, err := sdk.Consume(fmt.Sprint("t", i), client.ConsumeConfig{ExitAtEnd: true})
		if err != nil {
			t.Fatal(err)
		}
		n := 0
		for r, err := range consumer.Records(t.Context()) {
			if err != nil || string(r.Value) != fmt.Sprint(i, n) {
				t.Fatalf("record %d of topic %d is %q: %v", n, i, r.Value, err)
			}
			n++
		}
		if n != sent[i] {
			t.Errorf("topic %d has %d records", i, n)
		}
	}
}
