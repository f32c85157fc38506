package scenarios

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/broker"
)

// checkTemporary takes the error of a valid read.
func (s *scenario) checkTemporary(ctx context.Context, err error) {
	s.t.Helper()
	if err != nil && ctx.Err() == nil && !client.AsError("read", err).Temporary() {
		s.t.Errorf("a final error for a valid read: %v", err)
	}
}

// hopper takes its cursor to another broker on every call.
type hopper struct {
	f      *fixture
	rng    *rand.Rand
	cursor string
	read   counts
}

// Do implements connecthttp.HTTPClient. Half of the calls read in the broker's zone.
func (h *hopper) Do(req *http.Request) (*http.Response, error) {
	if h.rng.IntN(2) == 0 {
		req.Header.Set("Malachi-Zone", "auto")
	}
	return h.f.http.Do(req)
}

func (h *hopper) fetchPage() {
	f, ctx := h.f, h.f.within(callTimeout)
	conn := connect.NewClient(connecthttp.NewTransport(h, f.Brokers()[h.rng.IntN(len(f.Brokers()))].URL()))
	page, err := malachiv1connect.NewFetchServiceClient(conn).Fetch(ctx,
		&v1.FetchRequest{Topic: topic, Cursor: h.cursor, Encoding: v1.Encoding_TEXT, FailOnGap: true})
	f.checkTemporary(ctx, err)
	if err == nil {
		for _, r := range page.GetRecords() {
			f.report(h.read.accept(r.GetKey().GetText(), r.GetValue().GetText()))
		}
		h.cursor = page.GetCursor()
	}
}

// group checks that the members of a consumer group skip nothing, and get nothing again that was
// committed before they joined. A member that has lost its ranges can still hold older records.
type group struct {
	mu                   sync.Mutex
	processed, committed counts
}

// runMember processes some records. It may then fail to process one, and may not leave.
func (g *group) runMember(ctx context.Context, f *fixture, sdk *client.Client, rng *rand.Rand) {
	g.mu.Lock()
	atJoin, uncommitted := maps.Clone(g.committed), counts{}
	g.mu.Unlock()
	m, err := sdk.ConsumeGroup(topic, "g", client.GroupConfig{Session: 4 * time.Second, OnLost: func(error) {
		g.mu.Lock()
		defer g.mu.Unlock()
		clear(uncommitted)
	}})
	f.report(err)
	if err != nil {
		return
	}
	left := 1 + rng.IntN(50)
	for r, err := range m.Records(ctx) {
		f.checkTemporary(ctx, err)
		if err != nil || left == 0 {
			break
		}
		key := string(r.Key)
		n, _ := strconv.Atoi(string(r.Value))
		g.mu.Lock()
		if n > g.processed[key] || n < atJoin[key] {
			f.t.Errorf("key %s: got %d, with %d processed and %d committed", key, n, g.processed[key], atJoin[key])
		}
		g.processed[key], uncommitted[key] = max(g.processed[key], n+1), n+1
		g.mu.Unlock()
		if left--; left%5 == 0 && m.Commit(ctx) == nil {
			g.mu.Lock()
			for key, n := range uncommitted {
				g.committed[key] = max(g.committed[key], n)
			}
			g.mu.Unlock()
		}
	}
	if rng.IntN(5) > 0 {
		_ = m.Leave(f.ctx) // if it fails, the session expires
	}
}

// Ranges are split and merged during the faults, and segments are uploaded, evicted and folded.
func TestConsumersAgreeThroughFaults(t *testing.T) {
	inv.Covers(t, "INV-D10", "INV-C5", "INV-C6", "INV-C15", "INV-T19", "INV-P1")
	inv.Covers(t, "INV-G1", "INV-G5", "INV-G10", "INV-G12")
	skipIfShort(t)
	cluster := setup{bucket: true, zones: []string{"a", "b", "c"}, configure: func(c *broker.Config) {
		c.FoldSegments, c.FoldAfter = 2, time.Second
	}}
	simulate(t, cluster, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{
			SegmentMaxAge: durationpb.New(4 * time.Second), LocalRetentionMaxAge: maxAge(10 * time.Second),
		})
		u, w, members := f.startLoad(2), f.newWorkers(), f.newWorkers()
		h, g := &hopper{f: f, read: counts{}}, &group{processed: counts{}, committed: counts{}}
		w.start(func(rng *rand.Rand) bool {
			h.rng = rng
			h.fetchPage()
			return true
		})
		for _, b := range f.Brokers() {
			sdk := f.newClient(b)
			members.start(func(rng *rand.Rand) bool {
				g.runMember(members.ctx, f, sdk, rng)
				return true
			})
		}
		awaitGroup := func() {
			acked := u.copyAcked()
			f.await("the group has caught up", func() error {
				g.mu.Lock()
				defer g.mu.Unlock()
				return g.processed.cover(acked)
			})
		}
		w.runFaults(f.pickPrimary, func() { f.setRanges(topic, 1<<f.rng.IntN(3)) }, u.grow, awaitGroup)
		f.until("segments are folded", func() bool {
			return call(f, f.admin().GetTieringStatus, &v1.GetTieringStatusRequest{}).GetFoldedSegments() > 0
		})
		u.end()
		awaitGroup()
		members.stop()
		if len(g.committed) == 0 {
			f.t.Error("no commit succeeded")
		}
		f.await("the cursor has reached the end", func() error {
			h.fetchPage()
			return h.read.cover(u.copyAcked())
		})
	})
}

// postValue writes a value to each range as a log shipper does, which looks only at the status.
func (f *fixture) postValue(b *world.Broker, value string) bool {
	var records []string
	for _, key := range spreadKeys(4) {
		records = append(records, fmt.Sprintf(`{"key":{"text":%q},"value":{"text":%q}}`, key, value))
	}
	body := fmt.Sprintf(`{"topic":%q,"records":[%s]}`, topic, strings.Join(records, ","))
	// The limit is long enough for the response of a broker that gives up on a quorum.
	res, err := (&http.Client{Transport: f.http.Transport, Timeout: 7 * time.Second}).
		Post(b.URL()+malachiv1connect.ProduceServiceProduceProcedure, "application/json", strings.NewReader(body))
	if err != nil {
		return false
	}
	res.Body.Close()
	if res.StatusCode/100 == 4 && res.StatusCode != http.StatusTooManyRequests {
		f.t.Errorf("a final error for a valid write: %s", res.Status)
	}
	return res.StatusCode == http.StatusOK
}

// During each fault, a topic is deleted and created again. What any broker then acknowledges must
// be in the new topic, although its cache may still have the old one.
func TestPlainWritesReachARecreatedTopic(t *testing.T) {
	inv.Covers(t, "INV-P10", "INV-P11")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 4, "")
		postEverywhere := func() bool {
			value, acked := fmt.Sprint(f.rng.Uint64()), make([]bool, len(f.Brokers()))
			var posts sync.WaitGroup
			for i, b := range f.Brokers() {
				posts.Go(func() { acked[i] = f.postValue(b, value+b.Name) })
			}
			posts.Wait()
			records, _ := f.readAll(topic)
			stored := counts{}
			for _, r := range records {
				stored[string(r.Value)]++
			}
			for i, b := range f.Brokers() {
				if n := stored[value+b.Name]; acked[i] && n != 4 {
					f.t.Errorf("%s has acknowledged 4 records, and %d are stored", b.Name, n)
				}
			}
			return slices.Contains(acked, true)
		}
		w := f.newWorkers()
		w.start(func(*rand.Rand) bool { return true })
		w.runFaults(func() *world.Broker {
			postEverywhere() // which fills the caches
			return f.pickAny()
		}, func() {
			f.deleteTopic()
			f.createTopic(topic, 4, "")
			f.until("a write is acknowledged", postEverywhere)
		})
	})
}
