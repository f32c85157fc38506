package drill

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strings"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testcluster"
	"github.com/malachilog/malachi/storage"
)

const (
	// maxDepth bounds splits, so that one key per slice of this depth covers
	// every range.
	maxDepth = 3
	// writeInterval paces each key.
	writeInterval = 400 * time.Millisecond
	// callTimeout is for the clients that do not use the SDK.
	callTimeout = 4 * time.Second
)

// spreadKeys returns one key for each slice of maxDepth.
func spreadKeys(prefix string) (keys []string) {
	for n := 0; len(keys) < 1<<maxDepth; n++ {
		key := fmt.Sprintf("%s/%d.%d", prefix, len(keys), n)
		if int(storage.PositionOfKey([]byte(key))>>(64-maxDepth)) == len(keys) {
			keys = append(keys, key)
		}
	}
	return keys
}

// startClients starts writers and readers on every topic, and a consumer group
// on the first. stopWriters returns once their last records are acknowledged.
func (x *chaos) startClients() (stopWriters func()) {
	writing, stop := context.WithCancel(x.t.Context())
	x.t.Cleanup(x.background.Wait)
	x.t.Cleanup(x.writers.Wait)
	x.laggard = x.newCursorReader(x.expiring, "laggard")
	x.readToEnd(x.laggard)
	for i, h := range x.topics {
		producer := x.newSDK(i)
		for _, key := range spreadKeys(sdkWriter) {
			h.recordSend(key)
			x.writers.Go(func() { x.writeWithSDK(writing, producer, h, key, writeInterval) })
		}
		if i == 1 { // so that a fault is likely to hit a batch in flight
			x.writers.Go(func() { x.writeWithSDK(writing, producer, h, sdkWriter+"/hot", 5*time.Millisecond) })
		}
		x.writers.Go(func() { x.writeWithHTTP(writing, h, i) })

		consumer := x.newSDK(i + 1)
		if !h.expires {
			x.background.Go(func() { x.lookUpKeys(consumer, h) })
		}
		tail := h.newView("sdk-read")
		hopper := x.newCursorReader(h, "hop-read")
		h.live = append(h.live, tail, hopper.view)
		x.background.Go(func() { x.readWithSDK(x.t.Context(), consumer, tail) })
		x.background.Go(func() {
			for pause.For(x.t.Context(), 100*time.Millisecond) == nil {
				hopper.fetchPage(x.t.Context(), false)
			}
		})
	}
	x.startGroup(x.topics[0])
	if x.kafka != nil {
		x.startKafkaClients(writing, x.topics[1])
	}
	return func() {
		stop()
		x.writers.Wait()
	}
}

// newSDK returns a client with default settings that prefers the n-th broker. Two in three
// name that broker's zone.
func (x *chaos) newSDK(n int) *client.Client {
	urls := x.c.URLs()
	n %= len(urls)
	cfg := client.Config{Servers: append(urls[n:], urls[:n]...)}
	if n%3 != 0 {
		cfg.Zone = x.c.nodes[n].zone
	}
	return testcluster.OpenClient(x.c.t, cfg)
}

func (x *chaos) writeWithSDK(writing context.Context, s *client.Client, h *history, key string, every time.Duration) {
	ctx := x.t.Context()
	for pause.For(writing, every) == nil {
		if err := s.Produce(ctx, h.topic, client.Record{
			Key: []byte(key), Value: []byte(h.recordSend(key)),
		}); err != nil {
			x.reportFailure("produce to "+h.topic, err)
			return
		}
		h.recordAck(key)
	}
}

// writeWithHTTP stays with a broker until a request fails, as log shippers do.
func (x *chaos) writeWithHTTP(writing context.Context, h *history, broker int) {
	keys := spreadKeys(httpWriter)
	for pause.For(writing, writeInterval) == nil {
		x.retry("post to "+h.topic, func() error {
			err := x.postRecords(h, broker, keys)
			if err != nil {
				broker++
			}
			return err
		})
	}
}

// postRecords sends one record per key, and looks at nothing but the status.
func (x *chaos) postRecords(h *history, broker int, keys []string) error {
	var records []string
	for _, key := range keys {
		records = append(records, fmt.Sprintf(`{"key":{"text":%q},"value":{"text":%q}}`, key, h.recordSend(key)))
	}
	body := fmt.Sprintf(`{"topic":%q,"records":[%s]}`, h.topic, strings.Join(records, ","))
	url := x.c.URLs()[broker%len(x.c.nodes)] + malachiv1connect.ProduceServiceProduceProcedure
	// Long enough to get the answer of a broker that gives up on a quorum.
	res, err := (&http.Client{Timeout: 7 * time.Second}).Post(url, "application/json", strings.NewReader(body))
	if err != nil {
		return err
	}
	text, _ := io.ReadAll(res.Body)
	_ = res.Body.Close()
	if res.StatusCode != http.StatusOK {
		err := fmt.Errorf("%s: %s", res.Status, text)
		if res.StatusCode < http.StatusInternalServerError && res.StatusCode != http.StatusTooManyRequests {
			x.reportFailure("final error for a valid write to "+h.topic, err)
		}
		return err
	}
	for _, key := range keys {
		h.recordAck(key)
	}
	return nil
}

func (x *chaos) readWithSDK(ctx context.Context, s *client.Client, v *view) {
	consumer, err := s.Consume(v.h.topic, client.ConsumeConfig{OnGap: v.checkGap})
	for err == nil && pause.For(ctx, writeInterval) == nil {
		for r, err := range consumer.Records(ctx) {
			if err == nil {
				v.checkRecord(string(r.Key), string(r.Value))
			} else if ctx.Err() == nil {
				v.checkError(err)
			}
		}
	}
	x.reportFailure("consume", err)
}

// lookUpKeys reads the last record of one key after another, and sometimes its history. Both must
// include what was acknowledged before.
func (x *chaos) lookUpKeys(s *client.Client, h *history) {
	ctx, keys := x.t.Context(), spreadKeys(sdkWriter)
	for i := 0; pause.For(ctx, writeInterval) == nil; i++ {
		key, v := keys[i%len(keys)], h.newView("key-read")
		acked := map[string]int{key: h.copyAcked()[key]}
		r, found, err := s.Get(ctx, h.topic, []byte(key))
		if err == nil && i%25 == 0 {
			for r, err = range s.History(ctx, h.topic, []byte(key), client.HistoryConfig{OnGap: v.checkGap}) {
				if err == nil {
					v.checkRecord(key, string(r.Value))
				}
			}
		} else if found {
			v.next[key] = decodeNumber(string(r.Value))
			v.checkRecord(key, string(r.Value))
		}
		if err == nil {
			v.checkEnd(acked)
		} else if ctx.Err() == nil {
			v.checkError(err)
		}
	}
}

// cursorReader takes its cursor to the next broker on every call.
type cursorReader struct {
	*view
	brokers   []malachiv1connect.FetchServiceClient
	keyPrefix string // other keys are ignored
	cursor    string
	calls     int
}

func (x *chaos) newCursorReader(h *history, name string) *cursorReader {
	r := &cursorReader{view: h.newView(name)}
	for _, url := range x.c.URLs() {
		conn := connect.NewClient(connecthttp.NewTransport(r, url))
		r.brokers = append(r.brokers, malachiv1connect.NewFetchServiceClient(conn))
	}
	return r
}

// Do implements connecthttp.HTTPClient. Every other round of calls reads in the broker's zone.
func (r *cursorReader) Do(req *http.Request) (*http.Response, error) {
	if r.calls/len(r.brokers)%2 == 1 {
		req.Header.Set("Malachi-Zone", "auto")
	}
	return http.DefaultClient.Do(req)
}

// fetchPage checks one page and returns it, or nil if the call failed.
func (r *cursorReader) fetchPage(ctx context.Context, wantTail bool) *v1.FetchResponse {
	call, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	r.calls++
	page, err := r.brokers[r.calls%len(r.brokers)].Fetch(call, &v1.FetchRequest{
		Topic: r.h.topic, Cursor: r.cursor, Encoding: v1.Encoding_TEXT, WantAtTail: wantTail, MaxRecords: 3000,
	})
	if err != nil {
		if ctx.Err() == nil {
			r.checkError(err)
		}
		return nil
	}
	for _, g := range page.GetGaps() {
		gap := client.Gap{Lost: g.GetKind() == v1.Gap_LOST, Offsets: -1, Range: g.GetRange()}
		if g.Offsets != nil {
			gap.Offsets = int64(g.GetOffsets())
		}
		r.checkGap(gap)
	}
	for _, rec := range page.GetRecords() {
		if key := rec.GetKey().GetText(); strings.HasPrefix(key, r.keyPrefix) {
			r.checkRecord(key, rec.GetValue().GetText())
		}
	}
	r.cursor = page.GetCursor()
	return page
}

// readToEnd reads until a broker reports the end of the topic. While writers
// run there may be none, so it also stops beyond all that was sent before.
func (x *chaos) readToEnd(r *cursorReader) {
	acked := r.h.copyAcked()
	beyond := r.h.planGoal(1)
	x.retry("read "+r.h.topic, func() error {
		for {
			switch page := r.fetchPage(x.t.Context(), true); {
			case page.GetAtTail(), len(beyond) > 0 && r.hasReached(beyond):
				r.checkEnd(acked)
				return nil
			case len(page.GetRecords()) == 0:
				return errors.New("the end is not reached")
			}
		}
	})
}

// A behavior is a group member's handler. It calls process if it finishes the
// record. last is set when the member is due to end.
type behavior func(ctx context.Context, cancel, process func(), last bool)

var errHandlerPanic = errors.New("the handler panics")

var behaviors = []behavior{
	func(ctx context.Context, _, process func(), _ bool) { // slow
		_ = pause.For(ctx, 10*time.Millisecond)
		process()
	},
	func(_ context.Context, _, process func(), last bool) { // panics
		if last {
			panic(errHandlerPanic)
		}
		process()
	},
	func(ctx context.Context, cancel, process func(), last bool) { // cancelled, after which its work fails
		if ctx.Err() == nil {
			process()
		}
		if last {
			cancel()
		}
	},
}

// startGroup keeps one member of each behavior running.
func (x *chaos) startGroup(h *history) {
	group := h.newView("group")
	group.redelivers = true
	x.group = group
	h.live = append(h.live, group)
	for i, handle := range behaviors {
		s := x.newSDK(i)
		rng := rand.New(rand.NewPCG(x.seed, uint64(i+1)))
		x.background.Go(func() {
			for pause.For(x.t.Context(), time.Second) == nil {
				x.runMember(s, group, handle, rng)
			}
		})
	}
}

// runMember is the documented consumer loop. One member in five ends without
// leaving, as if its machine had died.
func (x *chaos) runMember(s *client.Client, group *view, handle behavior, rng *rand.Rand) {
	member := group.newMember()
	m, err := s.ConsumeGroup(group.h.topic, "chaos", client.GroupConfig{
		Session: 4 * time.Second, OnGap: group.checkGap, OnLost: member.recordLoss,
	})
	if err != nil {
		x.reportFailure("join", err)
		return
	}
	ctx, cancel := context.WithCancel(x.t.Context())
	defer cancel()
	defer func() {
		if r := recover(); r != nil && r != any(errHandlerPanic) {
			panic(r)
		}
		if rng.IntN(5) > 0 {
			_ = m.Leave(x.t.Context()) // if it fails, the session expires
		}
	}()
	left := 1 + rng.IntN(300)
	for r, err := range m.Records(ctx) {
		if err != nil {
			if ctx.Err() == nil {
				group.checkError(err)
			}
			return
		}
		left--
		handle(ctx, cancel, func() { member.checkRecord(string(r.Key), string(r.Value)) }, left == 0)
		if left%25 == 0 && ctx.Err() == nil && m.Commit(ctx) == nil {
			member.recordCommit()
		}
	}
}
