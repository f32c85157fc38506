//go:build linux

package drill

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

var measure = flag.Bool("measure", false, "run the measurements of S3 requests, which take a quarter of an hour")

// meter counts the requests to a real S3 server by method and kind of object, and delays them.
type meter struct {
	url string

	mu     sync.Mutex
	counts map[string]int
	delay  time.Duration
}

func startMeter(t *testing.T) *meter {
	t.Helper()
	if !*measure {
		t.Skip("a measurement: -measure runs it")
	}
	server := objecttest.StartGateway(t)
	server.Environment(t)
	proxy := objecttest.StartProxy(t, server.URL)
	m := &meter{url: strings.Replace(server.BucketURL(t), server.URL, proxy.URL, 1), counts: map[string]int{}}
	proxy.Add(objecttest.Fault{Request: func(r *http.Request) {
		method, kind := r.Method, "other"
		if r.URL.Query().Has("list-type") {
			method = "LIST"
		}
		for dir, name := range map[string]string{
			"/v1/": "segment", "/m1/": "manifest", "/g1/": "groups", "/p1/": "page",
			"/w1/": "watermark", "/f1/": "watermark",
		} {
			if strings.Contains(r.URL.Path+r.URL.Query().Get("prefix"), dir) {
				kind = name
			}
		}
		m.mu.Lock()
		m.counts[kind+" "+method]++
		delay := m.delay
		m.mu.Unlock()
		<-time.After(delay)
	}})
	return m
}

// reset returns the counts so far, and delays the following requests.
func (m *meter) reset(delay time.Duration) (counts map[string]int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	counts, m.counts, m.delay = m.counts, map[string]int{}, delay
	return counts
}

// forTopics calls f for n topics, several at a time.
func forTopics(t *testing.T, n int, f func(name string) error) {
	t.Helper()
	var running errgroup.Group
	running.SetLimit(32)
	for i := range n {
		running.Go(func() error { return f(fmt.Sprint("t", i)) })
	}
	if err := running.Wait(); err != nil {
		t.Fatal(err)
	}
}

// TestRequestsOfQuietTopics counts the requests for each sealed segment of topics that get a record
// every 10 s, each read by a consumer group.
func TestRequestsOfQuietTopics(t *testing.T) {
	const (
		topics   = 10
		age      = 2 * time.Minute
		segments = 3 // per topic, after the first
	)
	m := startMeter(t)
	c := newCluster(t, 3)
	for _, b := range c.nodes {
		b.Bucket, b.ProducerExpiry = m.url, time.Millisecond
	}
	c.Start()
	s := c.client()
	testcluster.Call(t, s.Admin().UpdatePolicy, &v1.UpdatePolicyRequest{
		Name: "default", Settings: &v1.PolicySettings{SegmentMaxAge: durationpb.New(age)},
	})
	ctx, stop := context.WithCancel(t.Context())
	var consuming sync.WaitGroup
	defer consuming.Wait()
	defer stop()
	forTopics(t, topics, func(name string) error {
		if _, err := s.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{Name: name}); err != nil {
			return err
		}
		member, err := s.ConsumeGroup(name, "g", client.GroupConfig{})
		if err == nil {
			consuming.Go(func() {
				for _, err := range member.Records(ctx) {
					if err != nil && ctx.Err() == nil {
						t.Error(err)
					}
				}
			})
		}
		return err
	})
	writeFor := func(d time.Duration) {
		for range d / (10 * time.Second) {
			forTopics(t, topics, func(name string) error {
				return s.Produce(ctx, name, client.Record{Value: make([]byte, 100)})
			})
			<-time.After(10 * time.Second)
		}
	}
	writeFor(age + age*3/4) // both ends of the measurement are far from a seal
	m.reset(0)
	writeFor(segments * age)
	counts := m.reset(0)
	for _, kind := range slices.Sorted(maps.Keys(counts)) {
		t.Logf("%-16s %4d, %.2f per segment", kind, counts[kind], float64(counts[kind])/float64(counts["segment PUT"]))
	}
}

// TestRequestsOfARestore times the restore of 1,000 small topics at 20 ms a request.
func TestRequestsOfARestore(t *testing.T) {
	const topics = 1000
	m := startMeter(t)
	old := newCluster(t, 1)
	old.nodes[0].Bucket = m.url
	old.Start()
	s := old.client()
	forTopics(t, topics, func(name string) error {
		_, err := s.Admin().CreateTopic(t.Context(), &v1.CreateTopicRequest{Name: name})
		if err == nil {
			err = s.Produce(t.Context(), name, client.Record{Value: make([]byte, 100)})
		}
		if err == nil {
			_, err = s.Admin().FlushTopic(t.Context(), &v1.FlushTopicRequest{Topic: name})
		}
		return err
	})
	old.nodes[0].Kill()

	c := newCluster(t, 1)
	c.Start()
	m.reset(20 * time.Millisecond)
	began := time.Now()
	out, err := exec.Command(c.binary, "restore", "--from", m.url, "--yes", "--server", c.nodes[0].API).
		CombinedOutput()
	took := time.Since(began)
	for _, want := range []string{"planned 900 topics so far", "1000 topics restored"} {
		if err != nil || !strings.Contains(strings.ReplaceAll(string(out), ",", ""), want) {
			t.Fatalf("want %q: %v\n%s", want, err, out)
		}
	}
	t.Logf("%v, requests: %v", took.Round(time.Second), m.reset(0))
}

// TestRequestsOfFolding counts the requests for writing three runs of 64 segments, of which two are
// evicted, and for reading them back.
func TestRequestsOfFolding(t *testing.T) {
	const run = 64
	m := startMeter(t)
	c := newCluster(t, 3)
	for _, n := range c.nodes {
		n.Bucket, n.FoldAfter = m.url, time.Second
	}
	c.Start()
	s := c.client()
	testcluster.Call(t, s.Admin().CreateTopic, &v1.CreateTopicRequest{Name: "t", Nonce: "t"})
	m.reset(0)
	for range 3 * run {
		err := s.Produce(t.Context(), "t", client.Record{Value: make([]byte, 100)})
		if err == nil {
			_, err = s.Admin().RollTopic(t.Context(), &v1.RollTopicRequest{Topic: "t"})
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	testwait.Until(t, "a run of segments is folded", func() bool {
		return testcluster.Call(t, s.Admin().GetTieringStatus, &v1.GetTieringStatusRequest{}).GetFoldedSegments() >= run
	})
	<-time.After(20 * time.Second)
	st, err := s.Admin().GetTieringStatus(t.Context(), &v1.GetTieringStatusRequest{})
	t.Logf("%d of %d segments folded (%v), requests: %v", st.GetFoldedSegments(), 3*run, err, m.reset(0))
	consumer, err := s.Consume("t", client.ConsumeConfig{ExitAtEnd: true})
	if err != nil {
		t.Fatal(err)
	}
	read := 0
	for _, err := range consumer.Records(t.Context()) {
		read++
		if err != nil {
			t.Fatal(err)
		}
	}
	t.Logf("read, requests: %v", m.reset(0))
	if read != 3*run {
		t.Errorf("read %d records", read)
	}
}
