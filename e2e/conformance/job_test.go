package conformance

import (
	"cmp"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/conformance/protocol"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// trial is one scenario with one SDK, on a topic of its own.
type trial struct {
	*testing.T
	*cluster
	sdk       sdk
	topic     string
	servers   []string // what the SDK is given
	discovery bool
}

func newTrial(t *testing.T, c *cluster, s sdk) *trial {
	return &trial{T: t, cluster: c, sdk: s, topic: strings.ReplaceAll(t.Name(), "/", ".")}
}

// connectTo sets the addresses of later jobs. A browser reaches them through nginx.
func (t *trial) connectTo(servers ...string) {
	t.discovery = slices.Contains(t.urls, servers[0]) // it would lead around a proxy
	t.servers = servers
	if t.sdk.browser {
		var locations []string
		for _, server := range servers {
			locations = append(locations, "proxy_pass "+server+";")
		}
		t.servers = startNginx(t.T, locations...)
	}
}

func (t *trial) createTopic(ranges int32) {
	request := &v1.CreateTopicRequest{Name: t.topic, InitialRanges: ranges, Nonce: rand.Text()}
	testwait.Until(t.T, "the topic exists", func() bool {
		_, err := t.client.Admin().CreateTopic(t.Context(), request)
		return err == nil
	})
}

// write stores records with the suite's own client.
func (t *trial) write(records []protocol.Record) {
	var converted []client.Record
	for _, r := range records {
		converted = append(converted, client.Record{Key: r.Key, Value: r.Value})
	}
	check(t.T, t.client.Produce(t.Context(), t.topic, converted...))
}

// read reads the topic with the suite's own client.
func (t *trial) read() (records []protocol.Record) {
	consumer, err := t.client.Consume(t.topic, client.ConsumeConfig{ExitAtEnd: true})
	check(t.T, err)
	for r, err := range consumer.Records(t.Context()) {
		check(t.T, err)
		records = append(records, protocol.FromClient(r))
	}
	return records
}

// stored is read for numbered records.
func (t *trial) stored() *ledger {
	var l ledger
	for _, r := range t.read() {
		l.add(r)
	}
	return &l
}

// sibling creates a second topic, and returns a trial for it.
func (t *trial) sibling(suffix string) *trial {
	other := *t
	other.topic += "." + suffix
	other.createTopic(1)
	return &other
}

// deleteTopic may be called from a handler.
func (t *trial) deleteTopic() {
	if _, err := t.client.Admin().DeleteTopic(t.Context(), &v1.DeleteTopicRequest{Name: t.topic}); err != nil {
		t.Error(err)
	}
}

// job is a running protocol.Job. Its functions play the application, on the server's goroutines.
type job struct {
	protocol.Job
	next       func() []protocol.Record
	handle     func(protocol.Record) protocol.Action
	batch      func([]protocol.Record) protocol.Action
	credential func() string // the default is the admin's key

	t         *trial
	interrupt chan protocol.Action
	listening chan struct{} // closed when the adapter has asked for an interrupt
	ended     chan struct{}
	err       *protocol.Error
	ids       []string
	ready     time.Time
	took      time.Duration // since ready
}

func (t *trial) start(op string, j job) *job {
	if t.servers == nil {
		t.connectTo(t.urls[0])
	}
	j.Op, j.Servers, j.Topic, j.Protocol = op, t.servers, t.topic, t.sdk.protocol
	j.Discovery = t.discovery && !t.sdk.browser
	j.Group = cmp.Or(j.Group, "g")
	j.MaxRecords = cmp.Or(j.MaxRecords, 5)
	j.Concurrency = cmp.Or(j.Concurrency, 1)
	j.BackoffMs = cmp.Or(j.BackoffMs, 1)
	j.SessionMs = cmp.Or(j.SessionMs, 120_000) // no load makes it expire
	j.t, j.interrupt, j.ended = t, make(chan protocol.Action, 1), make(chan struct{})
	j.listening = make(chan struct{})
	server := httptest.NewServer(&j)
	t.Cleanup(func() {
		j.cancel()
		select {
		case <-j.ended:
			server.Close()
		case <-time.After(10 * time.Second): // the scenario has failed, and says why
		}
	})
	_, err := fmt.Fprintln(t.sdk.jobs, server.URL)
	check(t.T, err)
	return &j
}

// ServeHTTP replies to an adapter's event.
func (j *job) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var event protocol.Event
	if err := json.NewDecoder(r.Body).Decode(&event); err != nil {
		j.t.Error(err)
	}
	var reply protocol.Reply
	switch event.Type {
	case "start":
		reply.Job = &j.Job
	case "credential":
		reply.Token = j.t.key
		if j.credential != nil {
			reply.Token = j.credential()
		}
	case "interrupt":
		close(j.listening)
		select {
		case reply.Action = <-j.interrupt:
		case <-j.ended:
		}
	case "next":
		reply.Records = j.next()
	case "record":
		reply.Action = j.handle(event.Record)
	case "batch":
		reply.Action = j.batch(event.Records)
	case "stored":
		j.ids = event.IDs
	case "ready":
		j.ready = time.Now()
	case "end":
		j.err, j.Cursor, j.took = event.Error, event.Cursor, time.Since(j.ready)
		// A short job can overtake that request, and a closed server would then crash the adapter.
		<-j.listening
		defer close(j.ended)
	}
	w.Header().Set("Access-Control-Allow-Origin", "*")
	_ = json.NewEncoder(w).Encode(reply) // a closed page does not wait for it
}

func (j *job) cancel() {
	select {
	case j.interrupt <- protocol.Cancel:
	default:
	}
}

func (j *job) hasEnded() bool {
	select {
	case <-j.ended:
		return true
	default:
		return false
	}
}

// await waits until done is true. It fails the test if the job ends first.
func (j *job) await(what string, done func() bool) {
	j.t.Helper()
	testwait.Until(j.t.T, j.Op+": "+what, func() bool {
		ended, ok := j.hasEnded(), done()
		if ended && !ok {
			j.t.Fatalf("%s ended before %s: %+v", j.Op, what, j.err)
		}
		return ok
	})
}

func (j *job) mustSucceed() {
	j.t.Helper()
	j.await("it ends", j.hasEnded)
	if j.err != nil {
		j.t.Fatalf("%s failed: %+v", j.Op, j.err)
	}
}

// mustFail compares the job's error with want, apart from the message.
func (j *job) mustFail(want protocol.Error) {
	j.t.Helper()
	j.await("it ends", j.hasEnded)
	if j.err != nil {
		want.Message = j.err.Message
	}
	if j.err == nil || *j.err != want {
		j.t.Fatalf("%s ended with %+v, want %+v", j.Op, j.err, want)
	}
}

// mustCancel cancels a job that is still running.
func (j *job) mustCancel() {
	j.t.Helper()
	j.cancel()
	j.mustFail(protocol.Error{Canceled: true})
}

// keys is the number of keys among numbered records.
const keys = 16

// numbered returns records whose values are the numbers from first.
func numbered(first, count int) (records []protocol.Record) {
	for n := first; n < first+count; n++ {
		records = append(records, protocol.Record{Key: fmt.Append(nil, n%keys), Value: fmt.Append(nil, n)})
	}
	return records
}

// inRounds returns a job's next function that sends count numbered records, size at a time.
func inRounds(count, size int) func() []protocol.Record {
	return each(slices.Collect(slices.Chunk(numbered(0, count), size))...)
}

// each returns a function that gives one value per call, and then the zero value.
func each[T any](values ...T) func() T {
	queue := make(chan T, len(values))
	for _, v := range values {
		queue <- v
	}
	close(queue)
	return func() T { return <-queue }
}

// ledger lists the numbers of processed records. It is safe for concurrent use.
type ledger struct {
	mu      sync.Mutex
	numbers []int
}

// add is a job's handler.
func (l *ledger) add(r protocol.Record) protocol.Action {
	n, _ := strconv.Atoi(string(r.Value))
	l.mu.Lock()
	defer l.mu.Unlock()
	l.numbers = append(l.numbers, n)
	return ""
}

func (l *ledger) list() []int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.numbers)
}

// has returns the condition that count different records are processed.
func (l *ledger) has(count int) func() bool {
	return func() bool { return len(slices.Compact(slices.Sorted(slices.Values(l.list())))) >= count }
}

// mustBeExact checks for the first count records, each once and in order per key.
func (l *ledger) mustBeExact(t *trial, count int) {
	t.Helper()
	l.mustBeOrdered(t, count)
	if len(l.list()) != count {
		t.Fatalf("want %d records, each once, got %v", count, l.list())
	}
}

// mustBeOrdered is mustBeExact for at-least-once delivery: a key may go back, but never skip.
func (l *ledger) mustBeOrdered(t *trial, count int) {
	t.Helper()
	seen := map[int]bool{}
	for _, n := range l.list() {
		seen[n] = true
		if n >= keys && !seen[n-keys] {
			t.Fatalf("record %d came before %d: %v", n, n-keys, l.list())
		}
	}
	if len(seen) != count {
		t.Fatalf("want %d different records, got %d: %v", count, len(seen), l.list())
	}
}
