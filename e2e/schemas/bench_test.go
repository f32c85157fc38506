package schemas

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/formats"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

// An order of the benchmark has 47 values, and takes about 1 KiB.
const benchSchema = `{"type":"record","name":"Order","fields":[
	{"name":"number","type":"long"},{"name":"reference","type":"string"},{"name":"customer","type":"string"},
	{"name":"placed","type":"long"},{"name":"address","type":"string"},{"name":"note","type":["null","string"]},
	{"name":"state","type":{"type":"enum","name":"State","symbols":["NEW","PAID"]}},
	{"name":"items","type":{"type":"array","items":{"type":"record","name":"Item","fields":[
		{"name":"sku","type":"string"},{"name":"name","type":"string"},
		{"name":"quantity","type":"int"},{"name":"price","type":"double"}]}}}]}`

const benchProto = `syntax = "proto3";
	message Order {
		int32 number = 1; string reference = 2; string customer = 3; int64 placed = 4; string address = 5;
		optional string note = 6; State state = 7; repeated Item items = 8;
	}
	enum State { NEW = 0; PAID = 1; }
	message Item { string sku = 1; string name = 2; int32 quantity = 3; double price = 4; }`

const benchOrders, benchRounds = 100_000, 5

func newBenchOrder(rng *rand.Rand, number int) map[string]any {
	words := func(n int) (text string) {
		for len(text) < n {
			text += fmt.Sprintf("item%x ", rng.IntN(4096))
		}
		return text[:n]
	}
	var items []any
	for range 10 {
		items = append(items, map[string]any{
			"sku": fmt.Sprintf("SKU-%08d", rng.IntN(1e8)), "name": words(44), "quantity": 1 + rng.IntN(9),
			"price": float64(rng.IntN(1e5)) / 100,
		})
	}
	return map[string]any{
		"number": number, "reference": fmt.Sprintf("ORD-%07d", number), "customer": words(24), "state": "PAID",
		"placed": 1_800_000_000_000 + number, "address": words(90), "note": words(210), "items": items,
	}
}

// BenchmarkSchemas reports the speed of validated writes and of searches in encoded records, over
// that without a schema. Each figure is the median of alternating rounds on three brokers.
func BenchmarkSchemas(b *testing.B) {
	must := func(err error) {
		b.Helper()
		if err != nil {
			b.Fatal(err)
		}
	}
	c := testcluster.New(b, 3)
	c.Start()
	sdk, url := c.Client(), c.Brokers[0].URL()
	for _, topic := range []string{"plain", "validated", "avro", "protobuf", "json"} {
		testcluster.Call(b, sdk.Admin().CreateTopic, &v1.CreateTopicRequest{
			Name: topic, Nonce: topic,
			Overrides: map[string]string{"confluent.value.schema.validation": fmt.Sprint(topic == "validated")},
		})
	}
	var asJSON []client.Record
	for rng := rand.New(rand.NewPCG(1, 2)); len(asJSON) < benchOrders; {
		text, err := json.Marshal(newBenchOrder(rng, len(asJSON)))
		must(err)
		asJSON = append(asJSON, client.Record{Value: text})
	}
	encode := func(subject string, of schema.Type, text string) (records []client.Record) {
		id, err := schemaclient.New(http.DefaultClient, url).
			Register(b.Context(), subject, schemaclient.Schema{Type: string(of), Text: text})
		must(err)
		compiled, err := formats.Compile(&schema.Source{Type: of, Text: text})
		must(err)
		for _, r := range asJSON {
			value, err := compiled.AppendPayload(
				schema.AppendPrefix(nil, schema.ID(id)),
				r.Value,
				"",
				new(schema.Budget),
			)
			must(err)
			records = append(records, client.Record{Value: value})
		}
		return records
	}
	asAvro := encode("validated-value", schema.Avro, benchSchema)
	write := func(topic string, records []client.Record) func() {
		return func() {
			for _, r := range records {
				must(sdk.ProduceAsync(b.Context(), topic, r, nil))
			}
			must(sdk.Flush(b.Context()))
		}
	}
	fetch := malachiv1connect.NewFetchServiceClient(
		connect.NewClient(connecthttp.NewTransport(http.DefaultClient, url)),
	)
	search := func(topic, text string) func() {
		return func() {
			req := &v1.FetchRequest{
				Topic: topic, Decode: topic != "json", WantAtTail: true,
				Filter: &v1.Filter{Contains: &v1.Payload{Form: &v1.Payload_Text{Text: text}}, UnescapeJson: true},
			}
			found := 0
			for atTail := false; !atTail; {
				page := testcluster.Call(b, fetch.Fetch, req)
				found, atTail, req.Cursor = found+len(page.GetRecords()), page.GetAtTail(), page.GetCursor()
			}
			if found != 1 {
				b.Fatalf("%s has %d records with %s", topic, found, text)
			}
		}
	}
	write("avro", asAvro)()
	write("protobuf", encode("protobuf-value", schema.Protobuf, benchProto))()
	write("json", asJSON)()
	b.ReportMetric(float64(len(asAvro[0].Value)), "bytes/record")
	compare(b, "write", write("validated", asAvro), write("plain", asAvro))
	for name, text := range map[string]string{"string": `"reference":"ORD-0054321"`, "number": `"number":54321,`} {
		compare(b, "search-"+name, search("avro", text), search("json", text))
		compare(b, "protobuf-search-"+name, search("protobuf", text), search("json", text))
	}
}

func compare(b *testing.B, name string, with, without func()) {
	var ratios, rates []float64
	for range benchRounds {
		began := time.Now()
		without()
		between := time.Now()
		with()
		took := time.Since(between).Seconds()
		ratios, rates = append(ratios, between.Sub(began).Seconds()/took), append(rates, benchOrders/took)
	}
	slices.Sort(ratios)
	slices.Sort(rates)
	b.ReportMetric(ratios[benchRounds/2], name+"-ratio")
	b.ReportMetric(rates[benchRounds/2], name+"-records/s")
}
