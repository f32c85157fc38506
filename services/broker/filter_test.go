package broker_test

import (
	"bytes"
	"cmp"
	"fmt"
	"iter"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func (h *filterHistory) enableKeyIndex() {
	h.check(h.c.Admin().UpdatePolicy(h.t.Context(), &v1.UpdatePolicyRequest{
		Name: "default", Settings: &v1.PolicySettings{KeyIndex: new(true)},
	}))
}

func (h *filterHistory) awaitKeyIndex() {
	testwait.Until(h.t, "the key index is complete", func() bool {
		stats, err := h.c.Admin().GetTopicStats(h.t.Context(), &v1.GetTopicStatsRequest{Topics: []string{h.topic}})
		return err == nil && stats.GetTopics()[0].UnindexedOffsets != nil &&
			stats.GetTopics()[0].GetUnindexedOffsets() == 0
	})
}

// The topic is split, merged, evicted, folded, trimmed and restored.
func TestFilteredReadsEqualAFullScan(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-K1")
	t.Run("scanned", func(t *testing.T) { compareFilteredReads(t, false) })
	t.Run("indexed", func(t *testing.T) { compareFilteredReads(t, true) })
}

func compareFilteredReads(t *testing.T, indexed bool) {
	t.Parallel()
	seed := testseed.For(t)
	t.Log("seed", seed)
	cfg := config(t.TempDir())
	cfg.Bucket, cfg.FoldSegments, cfg.FoldAfter = "dir:"+t.TempDir(), 2, time.Nanosecond
	c, stop := serve(t, cfg)
	defer stop()
	h, ctx := &filterHistory{t: t, c: c, topic: "t", random: rand.New(rand.NewPCG(seed, 0))}, t.Context()
	h.check(c.Admin().CreateTopic(ctx, &v1.CreateTopicRequest{Name: "t"}))
	for range foldedSegments {
		h.write()
		h.check(c.Admin().RollTopic(ctx, &v1.RollTopicRequest{Topic: "t"}))
	}
	awaitTiering(t, c, func(st *v1.GetTieringStatusResponse) bool { return st.GetFoldedSegments() > 0 })
	h.indexed = indexed
	if indexed {
		h.enableKeyIndex()
	}
	h.resize(4, 2)
	middle := timestamppb.Now()
	h.resize(4, 1, 2<<h.random.Int32N(3))
	h.compare()

	h.check(c.Admin().TrimTopic(ctx, &v1.TrimTopicRequest{Topic: "t", Before: middle}))
	h.compare()

	testwait.Value(t, "the topic is flushed", func() (*v1.FlushTopicResponse, error) {
		return c.Admin().FlushTopic(ctx, &v1.FlushTopicRequest{Topic: "t"})
	})
	cluster, err := c.Admin().GetClusterStatus(ctx, &v1.GetClusterStatusRequest{})
	h.check(cluster, err)
	plan, err := c.Admin().PlanRestore(ctx, &v1.PlanRestoreRequest{From: cfg.Bucket, Cluster: cluster.GetClusterId()})
	h.check(plan, err)
	h.topic = "restored"
	h.check(c.Admin().RestoreTopic(ctx, &v1.RestoreTopicRequest{
		From: cfg.Bucket, Cluster: plan.GetCluster(), Uid: plan.GetTopics()[0].GetUid(), As: h.topic,
	}))
	h.write()
	h.compare()
}

type filterHistory struct {
	t       testing.TB
	c       *client.Client
	topic   string
	random  *rand.Rand
	indexed bool
}

func (h *filterHistory) check(_ any, err error) {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
}

// word returns one of 15 texts of up to three letters.
func (h *filterHistory) word() []byte {
	return fmt.Appendf(nil, "%b", 1+h.random.IntN(15))[1:]
}

func (h *filterHistory) write() {
	for range 3 {
		records := make([]client.Record, 1+h.random.IntN(15))
		for i := range records {
			r := &records[i]
			r.Value, r.Time = bytes.Repeat(h.word(), h.random.IntN(40)), time.Unix(1+h.random.Int64N(9), 0)
			if h.random.IntN(6) > 0 {
				r.Key = h.word()
			}
			for range h.random.IntN(3) {
				r.Headers = append(r.Headers, client.Header{Key: "h", Value: h.word()})
			}
		}
		h.check(nil, h.c.Produce(h.t.Context(), h.topic, records...))
	}
}

func (h *filterHistory) resize(counts ...int32) {
	for _, n := range counts {
		h.check(h.c.Admin().UpdateTopic(h.t.Context(), &v1.UpdateTopicRequest{Name: h.topic, Ranges: &n}))
		h.write()
	}
}

// pickFilter returns a random filter in both forms, and the records that it should select.
func (h *filterHistory) pickFilter(all []client.Record) (f client.Filter, m *v1.Filter, want []client.Record) {
	m, want = &v1.Filter{}, slices.Clone(all)
	keep := func(match func(client.Record) bool) {
		want = slices.DeleteFunc(want, func(r client.Record) bool { return !match(r) })
	}
	for _, condition := range h.random.Perm(6)[:1+h.random.IntN(2)] {
		word, at := h.word(), time.Unix(1+h.random.Int64N(5), 0)
		payload := &v1.Payload{Form: &v1.Payload_Data{Data: word}}
		switch condition {
		case 0:
			f.Key, m.Key = word, payload
			keep(func(r client.Record) bool { return r.Key != nil && bytes.Equal(r.Key, word) })
		case 1:
			f.KeyPrefix, m.KeyPrefix = word, payload
			keep(func(r client.Record) bool { return r.Key != nil && bytes.HasPrefix(r.Key, word) })
		case 2:
			f.Contains, m.Contains = word, payload
			keep(func(r client.Record) bool { return bytes.Contains(r.Value, word) })
		case 3:
			f.Headers, m.Headers = []client.Header{{Key: "h", Value: word}}, []*v1.Header{{Key: "h", Value: payload}}
			keep(func(r client.Record) bool {
				return slices.ContainsFunc(r.Headers, func(h client.Header) bool { return bytes.Equal(h.Value, word) })
			})
		case 4:
			f.TimeFrom, m.TimeFrom = at, timestamppb.New(at)
			keep(func(r client.Record) bool { return !r.Time.Before(at) })
		case 5:
			at = at.Add(4 * time.Second)
			f.TimeUntil, m.TimeUntil = at, timestamppb.New(at)
			keep(func(r client.Record) bool { return r.Time.Before(at) })
		}
	}
	return f, m, want
}

func (h *filterHistory) compare() {
	ctx, all := h.t.Context(), h.consume(client.Filter{})
	if len(all) == 0 {
		h.t.Fatal("the topic is empty")
	}
	api := malachiv1connect.NewFetchServiceClient(
		connect.NewClient(connecthttp.NewTransport(http.DefaultClient, apiURL(h.t, h.c))))
	for i := range 20 {
		if h.indexed && i == 5 { // the first reads run while the index is being built
			h.awaitKeyIndex()
		}
		f, m, want := h.pickFilter(all)
		h.expect(fmt.Sprint("Consume ", m), h.consume(f), want)
		found := h.collect(h.c.Search(ctx, h.topic, client.SearchConfig{Filter: f}))
		slices.Reverse(found)
		h.expect(fmt.Sprint("Search ", m), found, want)

		// The client would hide surplus records, so these calls bypass it.
		size := 1 + h.random.Int32N(int32(2+len(want)/2))
		var forward, backward []*v1.FetchedRecord
		for page := (&v1.FetchResponse{}); !page.GetAtTail(); forward = append(forward, page.GetRecords()...) {
			var err error
			page, err = api.Fetch(
				ctx,
				&v1.FetchRequest{
					Topic:      h.topic,
					Cursor:     page.GetCursor(),
					Filter:     m,
					MaxRecords: size,
					WantAtTail: true,
				},
			)
			h.check(page, err)
		}
		for page := (&v1.ReadLastResponse{HasOlder: true}); page.GetHasOlder(); {
			var err error
			page, err = api.ReadLast(ctx,
				&v1.ReadLastRequest{Topic: h.topic, Before: page.GetStartCursor(), Filter: m, Count: size})
			h.check(page, err)
			backward = slices.Concat(page.GetRecords(), backward)
		}
		h.expect(fmt.Sprint("Fetch ", m), toRecords(forward), want)
		h.expect(fmt.Sprint("ReadLast ", m), toRecords(backward), want)

		key := h.word()
		want = slices.DeleteFunc(slices.Clone(all), func(r client.Record) bool {
			return r.Key == nil || !bytes.Equal(r.Key, key)
		})
		h.expect("History", h.collect(h.c.History(ctx, h.topic, key, client.HistoryConfig{})), want)
		last, ok, err := h.c.Get(ctx, h.topic, key)
		if err != nil || ok != (len(want) > 0) || (ok && last.ID != want[len(want)-1].ID) {
			h.t.Fatalf("Get %q: %v, %v, %v", key, last, ok, err)
		}
	}
}

func toRecords(fetched []*v1.FetchedRecord) (out []client.Record) {
	for _, m := range fetched {
		r := client.Record{Key: m.GetKey().GetData(), Value: m.GetValue().GetData(), ID: m.GetId()}
		for _, h := range m.GetHeaders() {
			r.Headers = append(r.Headers, client.Header{Key: h.GetKey(), Value: h.GetValue().GetData()})
		}
		out = append(out, r)
	}
	return out
}

func (h *filterHistory) consume(f client.Filter) []client.Record {
	consumer, err := h.c.Consume(h.topic, client.ConsumeConfig{Filter: f, ExitAtEnd: true, IDs: true})
	h.check(consumer, err)
	return h.collect(consumer.Records(h.t.Context()))
}

func (h *filterHistory) collect(records iter.Seq2[client.Record, error]) (out []client.Record) {
	for r, err := range records {
		h.check(r, err)
		out = append(out, r)
	}
	return out
}

// expect compares the records, and their order within each key.
func (h *filterHistory) expect(what string, got, want []client.Record) {
	h.t.Helper()
	group := func(r client.Record) string {
		if r.Key == nil {
			return r.ID
		}
		return string(r.Key)
	}
	format := func(records []client.Record) string {
		var out strings.Builder
		for _, r := range slices.SortedStableFunc(slices.Values(records), func(a, b client.Record) int {
			return cmp.Compare(group(a), group(b))
		}) {
			fmt.Fprintf(&out, "%s %q %q %q\n", r.ID, r.Key, r.Value, r.Headers)
		}
		return out.String()
	}
	if format(got) != format(want) {
		h.t.Fatalf(
			"%s: got %d records, want %d:\n%.900s\n\n%.900s",
			what,
			len(got),
			len(want),
			format(got),
			format(want),
		)
	}
}
