package broker_test

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

func newFetchClient(s *clienttest.Server) malachiv1connect.FetchServiceClient {
	return malachiv1connect.NewFetchServiceClient(
		connect.NewClient(connecthttp.NewTransport(http.DefaultClient, s.URL())),
	)
}

// consumeValues returns the values between two positions, sorted.
func consumeValues(t testing.TB, c *client.Client, topic string, from, until client.Start) (values []string) {
	t.Helper()
	consumer, err := c.Consume(
		topic,
		client.ConsumeConfig{From: from, Until: until, ExitAtEnd: true, OnGap: func(g client.Gap) {
			if !g.Lost {
				t.Errorf("trimmed records between the positions: %+v", g)
			}
		}},
	)
	if err != nil {
		t.Fatal(err)
	}
	for r, err := range consumer.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		values = append(values, string(r.Value))
	}
	slices.Sort(values)
	return values
}

// Each page must hold the records that a consumer finds after its start cursor.
func TestReadLastPagesBackThroughSplitsAndMerges(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c, random := s.Client(t, "t"), rand.New(rand.NewPCG(3, 4))
	var written []string
	for _, ranges := range []int32{4, 2, 8, 8, 1, 4} {
		for range 12 { // one batch each, so that append times give a total order
			key, records := fmt.Append(nil, random.IntN(9)), make([]client.Record, 1+random.IntN(2)*random.IntN(9))
			for i := range records {
				written = append(written, fmt.Sprintf("%04d%*s", len(written), random.IntN(2)*random.IntN(3000), ""))
				records[i] = client.Record{Key: key, Value: []byte(written[len(written)-1])}
			}
			if err := c.Produce(t.Context(), "t", records...); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := c.Admin().RollTopic(t.Context(), &v1.RollTopicRequest{Topic: "t"}); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Admin().
			UpdateTopic(t.Context(), &v1.UpdateTopicRequest{Name: "t", Ranges: &ranges}); err != nil {
			t.Fatal(err)
		}
	}
	for _, count := range []int{7, 1000} {
		left := written
		for req := (&v1.ReadLastRequest{Topic: "t", Count: int32(count)}); len(left) > 0; {
			page, err := newFetchClient(s).ReadLast(t.Context(), req)
			if err != nil {
				t.Fatal(err)
			}
			var got []string
			for _, r := range page.GetRecords() {
				got = append(got, string(r.GetValue().GetData()))
			}
			want := left[max(0, len(left)-count):]
			left = left[:len(left)-len(want)]
			between := consumeValues(t, c, "t", client.Cursor(page.GetStartCursor()), client.Cursor(page.GetCursor()))
			between = between[:min(len(between), len(want))] // a consumer finishes the batch at its end position
			if !slices.Equal(got, want) || !slices.Equal(between, want) || page.GetHasOlder() != (len(left) > 0) {
				t.Fatalf("got %.4q, between the cursors %.4q, want %.4q; has_older %v",
					got, between, want, page.GetHasOlder())
			}
			req.Before = page.GetStartCursor()
		}
	}
}

func TestReadLastBoundsItsResponse(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t, "t")
	records := slices.Repeat([]client.Record{{Key: []byte{}, Value: []byte(strings.Repeat("1ü", 300_000))}}, 3)
	records = append(slices.Repeat([]client.Record{{Key: []byte{}}}, 1500), records...)
	if err := c.Produce(t.Context(), "t", records...); err != nil {
		t.Fatal(err)
	}
	page, err := newFetchClient(s).ReadLast(t.Context(), &v1.ReadLastRequest{Topic: "t"})
	if err != nil || len(page.GetRecords()) != 2 || !page.GetHasOlder() || page.GetRecords()[0].ValueBytes != nil {
		t.Fatalf("%d records: %v", len(page.GetRecords()), err)
	}
	page, err = newFetchClient(s).ReadLast(t.Context(), &v1.ReadLastRequest{
		Topic: "t", MaxValueBytes: 2, Encoding: v1.Encoding_JSON,
	})
	if err != nil || len(page.GetRecords()) != 100 {
		t.Fatalf("%d records: %v", len(page.GetRecords()), err)
	}
	if r := page.GetRecords()[99]; r.GetValue().GetText() != "1" || r.GetValueBytes() != 900_000 {
		t.Errorf("truncated to %v", r)
	}
	from, until, err := c.FindLast(t.Context(), "t", 1200)
	if err == nil {
		err = c.Produce(t.Context(), "t", records[0])
	}
	if got := consumeValues(t, c, "t", from, until); err != nil || len(got) != 1200 {
		t.Errorf("FindLast: %d records, %v", len(got), err)
	}
	for body, want := range map[string]string{
		`{"topic":"t","count":1001}`:       "INVALID_ARGUMENT",
		`{"topic":"t","encoding":"RAW"}`:   "INVALID_ARGUMENT",
		`{"topic":"t","maxValueBytes":-1}`: "INVALID_ARGUMENT",
		`{"topic":"t","before":"x"}`:       "INVALID_CURSOR",
		`{"topic":"none"}`:                 "TOPIC_NOT_FOUND",
	} {
		if _, out := post(t, s, "FetchService/ReadLast", body); reason(out) != want {
			t.Errorf("%s: got %v, want the reason %v", body, out, want)
		}
	}
}

// The last batches of these ranges together exceed what ReadLast keeps in memory.
func TestReadLastOfManyLargeBatches(t *testing.T) {
	t.Parallel()
	c := clienttest.Start(t).Client(t)
	if _, err := c.Admin().CreateTopic(t.Context(), &v1.CreateTopicRequest{Name: "t", InitialRanges: 32}); err != nil {
		t.Fatal(err)
	}
	const records = 40
	noise := make([]byte, 900<<10)
	_, _ = rand.NewChaCha8([32]byte{}).Read(noise)
	for i := range byte(records) {
		noise[0] = i
		if err := c.Produce(t.Context(), "t", client.Record{Key: []byte{i}, Value: noise}); err != nil {
			t.Fatal(err)
		}
	}
	from, until, err := c.FindLast(t.Context(), "t", records-10)
	if err != nil {
		t.Fatal(err)
	}
	if got := consumeValues(t, c, "t", from, until); len(got) != records-10 || got[0][0] != 10 {
		t.Errorf("%d records, or not the last ones", len(got))
	}
}

func TestGroupsOfAllTopicsArePaged(t *testing.T) {
	t.Parallel()
	c := clienttest.Start(t).Client(t, "a", "a.b", "b", "c")
	want := []string{"a/x", "a/y", "a/z", "a.b/x", "c/w", "c/z"}
	for _, name := range want {
		topic, group, _ := strings.Cut(name, "/")
		if _, err := c.ResetGroup(t.Context(), topic, group, client.GroupReset{To: client.Latest()}); err != nil {
			t.Fatal(err)
		}
	}
	var got []string
	req := &v1.ListGroupsRequest{Page: &v1.PageRequest{PageSize: 2}}
	for more := true; more; more = req.Page.PageToken != "" {
		page, err := c.Groups().ListGroups(t.Context(), req)
		if err != nil {
			t.Fatal(err)
		}
		for _, g := range page.GetGroups() {
			got = append(got, g.GetTopic()+"/"+g.GetName())
		}
		req.Page.PageToken = page.GetNextPageToken()
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q", got)
	}
}

// BenchmarkLast100 does what `malachi consume --last 100` does, in turns on a topic of 10,000
// records and one of 10 million. The records have 1 KiB, and compress well to save disk space.
func BenchmarkLast100(b *testing.B) {
	c := clienttest.Start(b).Client(b, "small", "large")
	records := make([]client.Record, 1000)
	for i := range records {
		records[i].Value = fmt.Appendf(nil, "%1024d", i)
	}
	for topic, thousands := range map[string]int{"small": 10, "large": 10_000} {
		for range thousands {
			if err := c.Produce(b.Context(), topic, records...); err != nil {
				b.Fatal(err)
			}
		}
	}
	took := map[string][]time.Duration{}
	for b.Loop() {
		for _, topic := range []string{"small", "large"} {
			began := time.Now()
			from, until, err := c.FindLast(b.Context(), topic, 100)
			if got := consumeValues(b, c, topic, from, until); err != nil || len(got) != 100 {
				b.Fatal(len(got), err)
			}
			took[topic] = append(took[topic], time.Since(began))
		}
	}
	for topic, all := range took {
		slices.Sort(all)
		b.ReportMetric(all[len(all)/2].Seconds()*1000, topic+"-median-ms")
	}
}

// Ranges whose records have all been trimmed must not appear as a gap after the start cursor.
func TestReadLastStartsAfterTrimmedRecords(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	c := s.Client(t, "t")
	resize := func(ranges int32) {
		if _, err := c.Admin().
			UpdateTopic(t.Context(), &v1.UpdateTopicRequest{Name: "t", Ranges: &ranges}); err != nil {
			t.Fatal(err)
		}
	}
	resize(4)
	old := make([]client.Record, 100)
	for i := range old {
		old[i].Key = fmt.Append(nil, i)
	}
	if err := c.Produce(t.Context(), "t", old...); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Admin().TrimTopic(t.Context(), &v1.TrimTopicRequest{Topic: "t", All: true}); err != nil {
		t.Fatal(err)
	}
	if err := c.Produce(t.Context(), "t", client.Record{Value: []byte("new")}); err != nil {
		t.Fatal(err)
	}
	last, err := newFetchClient(s).ReadLast(t.Context(), &v1.ReadLastRequest{Topic: "t"})
	if err != nil || len(last.GetRecords()) != 1 || last.GetHasOlder() {
		t.Fatalf("got %v: %v, want 1 record and not HasOlder", last, err)
	}
	if got := consumeValues(t, c, "t", client.Cursor(last.GetStartCursor()), client.Latest()); len(got) != 1 {
		t.Errorf("after the start cursor: %q", got)
	}
	older, err := newFetchClient(
		s,
	).ReadLast(t.Context(), &v1.ReadLastRequest{Topic: "t", Before: last.GetStartCursor()})
	if err != nil || len(older.GetRecords()) != 0 || older.GetHasOlder() {
		t.Errorf("before the start cursor: %v: %v", older, err)
	}
}
