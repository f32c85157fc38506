package scenarios

import (
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// The topic has 3 MB in sealed and open segments, and every broker reads from the others' indexes.
func TestKeyIndexReplacesTheScanOnEveryBroker(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 0, "")
		for i := range 60 {
			records := make([]client.Record, 500)
			for k := range records {
				records[k] = client.Record{Key: fmt.Append(nil, (i*500+k)%20_000), Value: make([]byte, 100)}
			}
			f.must(f.Client.Produce(f.ctx, topic, records...))
			if i%15 == 10 {
				f.roll()
			}
		}
		f.setDefaults(&v1.PolicySettings{KeyIndex: new(true)})
		f.until("the key index is complete", func() bool {
			stats := call(f, f.admin().GetTopicStats, &v1.GetTopicStatsRequest{Topics: []string{topic}}).GetTopics()[0]
			return stats.UnindexedOffsets != nil && stats.GetUnindexedOffsets() == 0
		})
		for _, b := range f.Brokers() {
			api := malachiv1connect.NewFetchServiceClient(f.connectTo(b))
			for key, want := range map[string]int{"0": 2, "9999": 2, "15000": 1, "absent": 0} {
				filter := &v1.Filter{Key: text(key)}
				f.await("the broker uses the index", func() error {
					last := call(f, api.ReadLast, &v1.ReadLastRequest{Topic: topic, Filter: filter})
					if len(last.GetRecords()) != want || last.GetHasOlder() || last.GetScannedBytes() > 200_000 {
						return fmt.Errorf("ReadLast of %s: %v", key, last)
					}
					page := call(f, api.Fetch, &v1.FetchRequest{Topic: topic, Filter: filter})
					if len(page.GetRecords()) != want || page.GetScannedBytes() > 200_000 {
						return fmt.Errorf("Fetch of %s: %v", key, page)
					}
					return nil
				})
			}
		}
		for i := range byte(20) { // the index may not have these yet
			f.must(f.Client.Produce(f.ctx, topic, client.Record{Key: []byte("0"), Value: []byte{i}}))
			if r, _, err := f.Client.Get(f.ctx, topic, []byte("0")); err != nil || !slices.Equal(r.Value, []byte{i}) {
				f.t.Fatalf("after write %d: %v, %v", i, r, err)
			}
		}
	})
}

// newProduceIf returns a request of a new producer. An empty lastID means if_absent, and an empty
// value is a tombstone.
func newProduceIf(key, lastID string, values ...string) *v1.ProduceIfRequest {
	req := &v1.ProduceIfRequest{
		Topic: topic, Producer: rand.Text(), Condition: &v1.ProduceIfRequest_IfLastId{IfLastId: lastID},
	}
	if lastID == "" {
		req.Condition = &v1.ProduceIfRequest_IfAbsent{IfAbsent: true}
	}
	for _, value := range values {
		req.Records = append(req.Records, &v1.Record{Key: text(key), Value: text(value), Tombstone: value == ""})
	}
	return req
}

func TestProduceIfFollowsTheLastRecordOnEveryBroker(t *testing.T) {
	inv.Covers(t, "INV-K2")
	simulate(t, setup{}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{KeyIndex: new(true)})
		f.createTopic(topic, 2, "")
		for i, key := range []string{"a", "b", ""} {
			f.checkConditions(f.Brokers()[i], key)
		}
	})
}

func (f *fixture) checkConditions(b *world.Broker, key string) {
	api := malachiv1connect.NewConditionalServiceClient(f.connectTo(b))
	refuse := func(named, want string) {
		f.t.Helper()
		var e *client.Error
		f.until("the outcome is final", func() bool {
			req := newProduceIf(key, named, "refused")
			req.Retry = named == "" // it then looks for an earlier attempt
			_, err := api.ProduceIf(f.ctx, req)
			e = client.AsError("produce", err)
			return e == nil || !e.Temporary()
		})
		if e == nil || e.Reason != v1.Reason_CONDITION_FAILED || e.Metadata["last_id"] != want {
			f.t.Fatalf("key %q, condition %q: got %v, want a refusal with %q", key, named, e, want)
		}
	}
	refuse(strings.Repeat("A", 36), "")
	first := newProduceIf(key, "", "1", "2")
	ids := call(f, api.ProduceIf, first).GetIds()
	refuse(ids[0], ids[1])
	deletion := newProduceIf(key, ids[1], "")
	deletion.Producer = "" // its ID depends on its location
	ids = append(ids, call(f, api.ProduceIf, deletion).GetIds()...)
	for range 2 { // in the open segment, and then in a sealed one
		refuse("", ids[2])
		if res := call(f, api.ProduceIf, first); !res.GetDuplicate() || !slices.Equal(res.GetIds(), ids[:2]) {
			f.t.Fatalf("the retry returned %v, want %v", res, ids[:2])
		}
		f.roll()
	}
	ids = append(ids, call(f, api.ProduceIf, newProduceIf(key, ids[2], "3")).GetIds()...)
	f.must(f.Client.Produce(f.ctx, topic, client.Record{Key: []byte(key)}))
	var read []string
	for _, r := range call(f, malachiv1connect.NewFetchServiceClient(f.connectTo(b)).ReadLast,
		&v1.ReadLastRequest{Topic: topic, Filter: &v1.Filter{Key: text(key)}}).GetRecords() {
		read = append(read, r.GetId())
	}
	if len(read) != 5 || !slices.Equal(read[:4], ids) {
		f.t.Fatalf("read %v, want %v and one more", read, ids)
	}
	refuse(ids[3], read[4])
}
