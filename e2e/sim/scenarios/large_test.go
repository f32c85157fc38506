package scenarios

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/storage/batch"
)

const largeBytes = 7 << 20

func (f *fixture) declareSize(name string, bytes int) {
	overrides := map[string]string{"max.message.bytes": fmt.Sprint(bytes)}
	call(f, f.admin().UpdateTopic, &v1.UpdateTopicRequest{Name: name, Overrides: overrides})
}

// requireValueSizes requires the sizes of a topic's values, in order.
func (f *fixture) requireValueSizes(name string, want ...int) {
	f.t.Helper()
	var got []int
	records, gaps := f.readAll(name)
	for _, r := range records {
		got = append(got, len(r.Value))
	}
	if !slices.Equal(got, want) || len(gaps) > 0 {
		f.t.Errorf("%s has values of %v bytes and the gaps %v, want %v", name, got, gaps, want)
	}
}

func TestSizeLimitCoversEveryRoute(t *testing.T) {
	inv.Covers(t, "INV-P14")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{KeyIndex: new(true)})
		f.createTopic(topic, 1, "")
		writers := f.listWriters()
		writers["ingestion"] = func(value []byte) error {
			if status, body := f.request(http.MethodPost, "/v1/topics/t/records", value); status != http.StatusOK {
				return fmt.Errorf("%d %s", status, body)
			}
			return nil
		}
		requireRefusals := func(size, limit int) {
			for route, write := range writers {
				err := write(bytes.Repeat([]byte("x"), size))
				text := fmt.Sprint(err)
				isExplained := strings.Contains(text, fmt.Sprint("limit ", limit)) &&
					strings.Contains(text, "max.message.bytes")
				if !isExplained && !errors.Is(err, kerr.MessageTooLarge) {
					f.t.Errorf("%s: a record of %d bytes gives %v", route, size, err)
				}
			}
		}
		const limit = 1<<20 + 4096
		requireRefusals(1<<20+1, 1<<20)
		f.setDefaults(&v1.PolicySettings{RecordMaxBytes: new(uint64(limit))})
		for _, write := range writers {
			f.must(write(bytes.Repeat([]byte("x"), limit-8)))
		}
		f.declareSize(topic, 1000)
		requireRefusals(5000, 1000)
		f.requireValueSizes(topic, slices.Repeat([]int{limit - 8}, len(writers))...)
	})
}

func TestLowerLimitRefusesNeitherNeighborsNorStoredRetries(t *testing.T) {
	inv.Covers(t, "INV-P14")
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		produce := api.NewProduceServiceClient(f.connectTo(f.Running()[0])).Produce
		req := &v1.ProduceRequest{
			Topic: topic, Producer: "a-producer-with-a-name", Sequence: 1,
			Records: []*v1.Record{{Value: data(make([]byte, 2000))}},
		}
		call(f, produce, req)
		f.declareSize(topic, 1000)
		if res := call(f, produce, req); !res.GetResults()[0].GetDuplicate() {
			f.t.Errorf("the retry gives %v", res)
		}

		sdk, err := f.NewClient(client.Config{Linger: callTimeout})
		f.must(err)
		results := make([]error, 3)
		for i, size := range []int{10, 2000, 30} {
			record := client.Record{Key: []byte("k"), Value: make([]byte, size)}
			f.must(sdk.ProduceAsync(f.ctx, topic, record, func(r client.Result) { results[i] = r.Err }))
		}
		f.must(sdk.Flush(f.ctx))
		if results[0] != nil || !errors.Is(results[1], client.ErrTooLarge) || results[2] != nil {
			f.t.Errorf("the records of one batch give %v", results)
		}
		f.requireValueSizes(topic, 2000, 10, 30)
	})
}

// readAsOlderClient returns the keys before the first error, for a client of a batch version.
func (f *fixture) readAsOlderClient(version uint32) (keys string, _ error) {
	fetch := api.NewFetchServiceClient(f.connectTo(f.Running()[0])).Fetch
	req := &v1.FetchRequest{Topic: topic, Encoding: v1.Encoding_RAW, BatchVersion: version, WantAtTail: true}
	for {
		page, err := fetch(f.within(callTimeout), req)
		for _, b := range page.GetBatches() {
			var d batch.Decoder
			if h, _ := d.Open(b.GetData()); uint32(h.Version) > version {
				return keys, fmt.Errorf("got a batch of version %d", h.Version)
			}
			for r := new(batch.Record); d.Next(r); {
				keys += string(r.Key)
			}
		}
		if err != nil || page.GetAtTail() {
			return keys, err
		}
		req.Cursor = page.GetCursor()
	}
}

func TestOlderClientStopsBeforeALargeRecord(t *testing.T) {
	inv.Covers(t, "INV-C17")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{Compaction: new(true), RecordMaxBytes: new(uint64(2 << 20))})
		f.createTopic(topic, 1, "")
		for _, r := range []client.Record{
			{Key: []byte("c")}, {Key: []byte("a")}, {Key: []byte("b"), Headers: make([]client.Header, 65)},
			{Key: []byte("c")},
		} {
			f.must(f.Client.Produce(f.ctx, topic, r))
		}
		requireStopAfter := func(want string) {
			for _, version := range []uint32{1, 2} {
				got, err := f.readAsOlderClient(version)
				if got != want || err == nil || !strings.Contains(err.Error(), "upgrade") {
					f.t.Errorf("version %d reads %q, want %q, and ends with %v", version, got, want, err)
				}
			}
		}
		requireStopAfter("ca")
		f.compact()
		requireStopAfter("a")
	})
}

func TestLargeRecordsWorkInEveryFeature(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{
			RecordMaxBytes: new(uint64(client.MaxLargeRecordBytes)), Compaction: new(true), KeyIndex: new(true),
			LocalRetentionMaxAge: maxAge(0),
		})
		f.createTopic(topic, 1, "")
		numbers := []byte("[" + strings.Repeat("1,", largeBytes/2-2) + "42]") // too many to parse
		largest := client.Record{Key: bytes.Repeat([]byte("k"), 1<<20), Headers: make([]client.Header, 1<<14)}
		largest.Value = make([]byte, client.MaxLargeRecordBytes-len(largest.Key))
		f.must(f.Client.Produce(f.ctx, topic, client.Record{Key: []byte("row")}))
		f.must(f.Client.Produce(f.ctx, topic, client.Record{Key: []byte("small"), Value: make([]byte, 200<<10)}))
		f.must(f.Client.Transact(f.ctx, client.Write{Topic: topic, Records: []client.Record{largest}}))
		if status, body := f.request(
			http.MethodPost,
			"/v1/topics/t/records?key=row",
			numbers,
		); status != http.StatusOK {
			f.t.Fatalf("ingestion gives %d %s", status, body)
		}
		f.compact()
		sizes := []int{200 << 10, len(largest.Value), largeBytes}
		f.requireValueSizes(topic, sizes...)

		fetch := api.NewFetchServiceClient(connect.NewClient(
			connecthttp.NewTransport(f.http, f.Running()[0].URL(), connecthttp.WithReadMaxBytes(16<<20))))
		last := call(f, fetch.ReadLast, &v1.ReadLastRequest{Topic: topic, Filter: &v1.Filter{Key: data(largest.Key)}})
		if got := last.GetRecords(); len(got) != 1 || len(got[0].GetValue().GetData()) != len(largest.Value) ||
			len(got[0].GetHeaders()) != len(largest.Headers) {
			f.t.Errorf("the lookup of the longest key finds %d records, or a part of one", len(got))
		}
		page := call(f, fetch.Fetch,
			&v1.FetchRequest{Topic: topic, Encoding: v1.Encoding_JSON, Filter: &v1.Filter{Contains: text("42]")}})
		if got := page.GetRecords(); len(got) != 1 || got[0].GetValue().GetText() != string(numbers) {
			f.t.Errorf("the search finds %d records, or not as text", len(got))
		}

		f.createTopic("copy", 1, "")
		f.run("copy", topic, "copy")
		f.requireValueSizes("copy", sizes...)

		call(f, f.Client.Compaction().EraseKey, &v1.EraseKeyRequest{Topic: topic, Key: data(largest.Key)})
		f.until("the erasure is complete", func() bool {
			return f.getCompaction().GetErasures()[0].GetState() == v1.Erasure_COMPLETE
		})
		f.requireValueSizes(topic, 200<<10, largeBytes, 0)
	})
}

func TestIngestionEncodesLargeRecordsAmongSmallOnes(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{ValidateValues: new(true), RecordMaxBytes: new(uint64(largeBytes + 9))})
		f.createTopic(topic, 1, "")
		f.register(valueSubject, schemaclient.Schema{Text: `"string"`})
		var body []byte
		for _, size := range []int{3 << 20, largeBytes, largeBytes + 1, 1} {
			body = fmt.Appendf(body, "%q\n", strings.Repeat("x", size))
		}
		_, answer := f.request(http.MethodPost, "/v1/topics/t/records?on_error=skip", body)
		if !bytes.Contains(answer, []byte(`"stored":3,"skipped":1`)) {
			f.t.Errorf("got %s", answer)
		}
		f.requireValueSizes(topic, 3<<20+9, largeBytes+9, 7) // with the schema ID and the length
		var decoded []int
		for r, err := range f.Client.Search(f.ctx, topic, client.SearchConfig{Decode: true}) {
			f.must(err)
			decoded = append(decoded, len(r.Value))
		}
		slices.Sort(decoded)
		if !slices.Equal(decoded, []int{3, 3<<20 + 2, largeBytes + 2}) {
			f.t.Errorf("the values are decoded to %v bytes", decoded)
		}
	})
}

// In JSON, each of these bytes takes six.
func TestLargeTextOfControlCharactersIsReadAsJSON(t *testing.T) {
	skipIfShort(t)
	smallBroker := func(c *broker.Config) { c.Memory = 512 << 20 }
	simulate(t, setup{brokers: 1, configure: smallBroker}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{RecordMaxBytes: new(uint64(client.MaxLargeRecordBytes))})
		f.createTopic(topic, 1, "")
		f.must(f.Client.Produce(f.ctx, topic, client.Record{Value: bytes.Repeat([]byte{1}, largeBytes)}))
		request := strings.NewReader(`{"topic":"t","encoding":"TEXT"}`)
		res, err := f.http.Post(f.Running()[0].URL()+api.FetchServiceFetchProcedure, "application/json", request)
		f.must(err)
		defer res.Body.Close()
		body, err := io.ReadAll(res.Body)
		f.must(err)
		if got := bytes.Count(body, []byte(`\u0001`)); got != largeBytes {
			f.t.Errorf("the response has %d of the characters: %.300s", got, body)
		}
	})
}

// The stale survivor has never heard of the higher limit.
func TestSalvageReturnsLargeRecords(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		const size = 2 << 20
		stale, lost, joiners := f.leaveBehind(func() {
			f.setDefaults(&v1.PolicySettings{RecordMaxBytes: new(uint64(size))})
			f.await("the limit applies", func() error {
				return f.Client.Produce(f.ctx, topic, client.Record{Value: make([]byte, size)})
			})
		})
		f.runRecover(stale, lostFlag(lost)+" --yes --without-comparing", true)
		f.start(append(joiners, stale)...)
		f.writeValue(topic, "3", 1)
		_, copies := f.awaitSalvage(joiners, "2 records of topic "+topic)
		f.run(append([]string{"cluster", "salvage"}, copies...)...)
		f.requireValueSizes(topic+"-salvaged", 1, size)
	})
}
