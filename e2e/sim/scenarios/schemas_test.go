package scenarios

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/encoding/protojson"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

const valueSubject = topic + "-value"

// orderSchema has the fields id and note. Each doc makes another, compatible schema.
func orderSchema(doc string) schemaclient.Schema {
	return schemaclient.Schema{Text: `{"type":"record","name":"Order","doc":"` + doc + `","fields":[` +
		`{"name":"id","type":"long"},{"name":"note","type":"string"}]}`}
}

func frame(id int32, payload ...byte) []byte {
	return append(schema.AppendPrefix(nil, schema.ID(id)), payload...)
}

func order(id int32, number int) []byte {
	return append(binary.AppendVarint(frame(id), int64(number)), 2, 'x')
}

func orderJSON(number int) string { return fmt.Sprintf(`{"id":%d,"note":"x"}`, number) }

func data(b []byte) *v1.Payload { return &v1.Payload{Form: &v1.Payload_Data{Data: b}} }

func (f *fixture) registry() *schemaclient.Client {
	return schemaclient.New(f.http, f.Running()[0].URL()+"/registry")
}

func (f *fixture) register(subject string, s schemaclient.Schema) (id int32) {
	f.t.Helper()
	f.await("the registration", func() (err error) {
		id, err = f.registry().Register(f.within(callTimeout), subject, s)
		return err
	})
	return id
}

func (f *fixture) importSchema(subject string, id int32, s schemaclient.Schema) {
	f.t.Helper()
	f.must(f.registry().SetMode(f.ctx, subject, "IMPORT", true))
	_, err := f.registry().Import(f.ctx, schemaclient.Version{Subject: subject, Number: 1, ID: id, Schema: s})
	f.must(err)
}

func (f *fixture) writeBytes(values ...[]byte) {
	f.t.Helper()
	var records []client.Record
	for _, v := range values {
		records = append(records, client.Record{Key: []byte("k"), Value: v})
	}
	f.must(f.Client.Produce(f.ctx, topic, records...))
}

func (f *fixture) fetcher() api.FetchServiceClient {
	return api.NewFetchServiceClient(f.connectTo(f.Running()[0]))
}

// fetchDecoded reads to the end, and returns the records and the pages.
func (f *fixture) fetchDecoded(filter *v1.Filter) (all []*v1.FetchedRecord, pages []*v1.FetchResponse) {
	f.t.Helper()
	req := &v1.FetchRequest{Topic: topic, Decode: true, Encoding: v1.Encoding_TEXT, Filter: filter, WantAtTail: true}
	for len(pages) == 0 || !pages[len(pages)-1].GetAtTail() {
		page := call(f, f.fetcher().Fetch, req)
		all, pages, req.Cursor = append(all, page.GetRecords()...), append(pages, page), page.GetCursor()
	}
	return all, pages
}

func (f *fixture) readLastDecoded(filter *v1.Filter, count int32) (all []*v1.FetchedRecord) {
	f.t.Helper()
	req := &v1.ReadLastRequest{Topic: topic, Decode: true, Encoding: v1.Encoding_TEXT, Filter: filter, Count: count}
	for more := true; more; {
		page := call(f, f.fetcher().ReadLast, req)
		all, more, req.Before = append(page.GetRecords(), all...), page.GetHasOlder(), page.GetStartCursor()
	}
	return all
}

func (f *fixture) requireTexts(records []*v1.FetchedRecord, want ...string) {
	f.t.Helper()
	var got []string
	for _, r := range records {
		got = append(got, r.GetValue().GetText()+string(r.GetValue().GetData()))
	}
	if !slices.Equal(got, want) {
		f.t.Errorf("the values are %q, want %q; records: %.2000v", got, want, fmt.Sprint(records))
	}
}

func (f *fixture) requireOrders(numbers ...int) {
	f.t.Helper()
	var want []string
	for _, n := range numbers {
		want = append(want, orderJSON(n))
	}
	records, _ := f.fetchDecoded(nil)
	f.requireTexts(records, want...)
}

func TestEveryReaderDecodesAndLosesNoRecord(t *testing.T) {
	inv.Covers(t, "INV-Y5")
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		id := f.register(valueSubject, orderSchema(""))
		unknown, damaged := order(7, 3), frame(id, 2, 100, 'x')
		f.writeBytes(order(id, 1), []byte(`{"id":2}`), unknown, damaged, order(id, 2))
		want := []string{orderJSON(1), `{"id":2}`, string(unknown), string(damaged), orderJSON(2)}

		records, pages := f.fetchDecoded(nil)
		f.requireTexts(records, want...)
		uses := []*v1.SchemaUse{
			records[0].ValueSchema,
			records[1].ValueSchema,
			records[2].ValueSchema,
			records[3].ValueSchema,
		}
		if uses[0].GetId() != id || uses[0].GetType() != "AVRO" || uses[0].GetError() != "" || uses[1] != nil ||
			!strings.Contains(uses[2].GetError(), "schema 7: it is not registered") ||
			!strings.Contains(uses[3].GetError(), "field note") || pages[0].GetDecoding().GetFailed() != 2 {
			f.t.Errorf("the schemas are %v, and the report is %v", uses, pages[0].GetDecoding())
		}
		f.requireTexts(f.readLastDecoded(nil, 2), want...)
		poll := &v1.PollRequest{Topic: topic, Group: "g", Decode: true, Encoding: v1.Encoding_TEXT, WaitMs: 1000}
		f.until("the member gets records", func() bool {
			res := call(f, f.Client.Groups().Poll, poll)
			records, poll.Member, poll.Cursor = res.GetPage().GetRecords(), res.GetMember(), res.GetPage().GetCursor()
			return len(records) > 0
		})
		f.requireTexts(records, want...)
		stream, err := f.fetcher().Subscribe(f.within(callTimeout), &v1.SubscribeRequest{Topic: topic, Decode: true})
		f.must(err)
		first, err := stream.Receive()
		f.must(errors.Join(err, stream.Close()))
		f.requireTexts(first.GetPage().GetRecords(), want...)
		var last v1.FetchedRecord
		_, body := f.request(http.MethodGet, "/v1/topics/t/keys/k?decode=true", nil)
		f.must(protojson.Unmarshal(body, &last))
		f.requireTexts([]*v1.FetchedRecord{&last}, orderJSON(2))

		for contains, found := range map[string][]string{
			`"id":2`: {want[1], want[4]}, "x": {want[0], want[2], want[3], want[4]},
		} {
			records, _ = f.fetchDecoded(&v1.Filter{Contains: text(contains)})
			f.requireTexts(records, found...)
			f.requireTexts(f.readLastDecoded(&v1.Filter{Contains: text(contains)}, 1), found...)
		}
		plain := call(f, f.fetcher().Fetch, &v1.FetchRequest{Topic: topic, MaxRecords: 1})
		f.requireTexts(plain.GetRecords(), string(order(id, 1)))
		if plain.GetDecoding() != nil {
			f.t.Error("a plain read has a report")
		}
	})
}

func (f *fixture) request(method, path string, body []byte) (status int, _ []byte) {
	f.t.Helper()
	req, err := http.NewRequestWithContext(
		f.within(callTimeout),
		method,
		f.Running()[0].URL()+path,
		bytes.NewReader(body),
	)
	f.must(err)
	req.Header.Set("Content-Type", "text/plain")
	res, err := f.http.Do(req)
	f.must(err)
	defer res.Body.Close()
	answer, err := io.ReadAll(res.Body)
	f.must(err)
	return res.StatusCode, answer
}

// Each large record takes a million steps before it fails, so one batch outlasts several pages.
func TestCostlyRecordsEndAPageWithinTheirBatch(t *testing.T) {
	inv.Covers(t, "INV-Y5", "INV-Y6")
	simulate(t, setup{}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		id := f.register(valueSubject, orderSchema(""))
		nulls := f.register("nulls", schemaclient.Schema{Text: `{"type":"array","items":"null"}`})
		var values [][]byte
		var want []string
		for i := range 20 {
			values = append(values, append(binary.AppendVarint(frame(nulls), 2_000_000), 0), order(id, i))
			want = append(want, orderJSON(i))
		}
		f.writeBytes(values...)
		filter := &v1.Filter{Contains: text("note")}
		found, searched := f.fetchDecoded(filter)
		f.requireTexts(found, want...)
		f.requireTexts(f.readLastDecoded(filter, 100), want...)
		all, pages := f.fetchDecoded(nil)
		if len(all) != len(values) || len(f.readLastDecoded(nil, 100)) != len(values) {
			f.t.Errorf("read %d of %d records", len(all), len(values))
		}
		for _, page := range slices.Concat(searched, pages) {
			if failed := page.GetDecoding().GetFailed(); failed > 10 {
				f.t.Errorf("one page has spent %d million steps", failed)
			}
		}
	})
}

// listWriters returns a function for each route of a write.
func (f *fixture) listWriters() map[string]func(value []byte) error {
	broker := f.connectTo(f.Running()[0])
	toRecords := func(value []byte) []*v1.Record { return []*v1.Record{{Key: text("k"), Value: data(value)}} }
	writeKafka := func(value []byte, options ...kgo.Opt) error {
		k, err := f.NewKafkaClient(append([]kgo.Opt{
			kgo.ProducerBatchMaxBytes(8 << 20), kgo.ProducerBatchCompression(kgo.NoCompression()),
		}, options...)...)
		f.must(err)
		defer k.Close()
		if len(options) > 0 {
			f.must(k.BeginTransaction())
		}
		err = k.ProduceSync(f.ctx, &kgo.Record{Topic: topic, Key: []byte("k"), Value: value}).FirstErr()
		if len(options) > 0 {
			_ = k.EndTransaction(f.ctx, kgo.TryCommit) // it must publish nothing that was refused
		}
		if err != nil && !errors.Is(err, kerr.InvalidRecord) && !errors.Is(err, kerr.MessageTooLarge) {
			f.t.Errorf("a Kafka producer got %v", err)
		}
		return err
	}
	sequence := uint64(0)
	return map[string]func([]byte) error{
		"records": func(value []byte) error {
			_, err := api.NewProduceServiceClient(broker).
				Produce(f.ctx, &v1.ProduceRequest{Topic: topic, Records: toRecords(value)})
			return err
		},
		"idempotent records": func(value []byte) error {
			sequence++
			_, err := api.NewProduceServiceClient(broker).Produce(f.ctx, &v1.ProduceRequest{
				Topic: topic, Records: toRecords(value), Producer: "a-producer-with-a-name", Sequence: sequence,
			})
			return err
		},
		"batches": func(value []byte) error {
			return f.newClient().Produce(f.ctx, topic, client.Record{Key: []byte("k"), Value: value})
		},
		"a conditional append": func(value []byte) error {
			sequence++
			_, err := api.NewConditionalServiceClient(broker).ProduceIf(f.ctx, &v1.ProduceIfRequest{
				Topic: topic, Records: []*v1.Record{{Key: text(fmt.Sprint(sequence)), Value: data(value)}},
				Condition: &v1.ProduceIfRequest_IfAbsent{IfAbsent: true},
			})
			return err
		},
		"a transaction": func(value []byte) error {
			_, err := f.Client.Transactions().Transact(f.ctx,
				&v1.TransactRequest{Writes: []*v1.TopicWrite{{Topic: topic, Records: toRecords(value)}}})
			return err
		},
		"Kafka":               func(value []byte) error { return writeKafka(value) },
		"a Kafka transaction": func(value []byte) error { return writeKafka(value, kgo.TransactionalID("id")) },
	}
}

func TestValidationCoversEveryRoute(t *testing.T) {
	inv.Covers(t, "INV-Y4")
	simulate(t, setup{}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{ValidateValues: new(true), KeyIndex: new(true)})
		f.createTopic(topic, 1, "")
		deleted, id := f.register(valueSubject, orderSchema("old")), f.register(valueSubject, orderSchema(""))
		foreign := f.register("other-value", orderSchema("other"))
		_, err := f.registry().Delete(f.ctx, valueSubject, 1, false)
		f.must(err)
		f.Sleep(callTimeout) // until every broker has applied that
		writers, stored := f.listWriters(), []int{}
		for route, write := range writers {
			for reason, value := range map[string][]byte{
				"record 0: the value has no schema ID":                                       []byte("plain"),
				fmt.Sprintf("schema %d of subject t-value: field note", id):                  frame(id, 2, 100),
				fmt.Sprintf("schema %d, which is not a version of subject t-value", foreign): order(foreign, 1),
				fmt.Sprintf("schema %d, which is not a version of subject t-value", deleted): order(deleted, 1),
			} {
				if err := write(
					value,
				); err == nil ||
					(!strings.Contains(route, "Kafka") && !strings.Contains(err.Error(), reason)) {
					f.t.Errorf("%s: got %v, want %q", route, err, reason)
				}
			}
			f.must(write(order(id, len(stored))))
			stored = append(stored, len(stored))
		}
		if status, body := f.request(http.MethodPost, "/v1/topics/t/records", []byte("a line\n")); status != 400 ||
			!bytes.Contains(body, []byte("line 1: the value does not fit schema")) {
			f.t.Errorf("a line of text gives %d %s", status, body)
		}
		f.requireOrders(stored...)
		f.must(f.Client.Produce(f.ctx, topic, client.Record{Key: []byte("k"), Tombstone: true}))

		call(f, f.admin().UpdateTopic, &v1.UpdateTopicRequest{Name: topic, Overrides: map[string]string{
			"confluent.value.schema.validation": "false",
		}})
		f.must(writers["records"]([]byte("plain")))
		call(f, f.admin().UpdateTopic, &v1.UpdateTopicRequest{Name: topic, Overrides: map[string]string{
			"confluent.key.schema.validation": "true",
		}})
		f.Sleep(callTimeout)
		if err := writers["records"]([]byte("plain")); err == nil || !strings.Contains(err.Error(), "the key has no") {
			f.t.Errorf("a plain key gives %v", err)
		}
		f.must(f.Client.Produce(f.ctx, topic, client.Record{Value: []byte("without a key")}))
	})
}

func TestIngestedJSONGetsTheSchemaThatItsTopicRequires(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{ValidateKeys: new(true), ValidateValues: new(true)})
		f.createTopic(topic, 1, "")
		f.register(topic+"-key", schemaclient.Schema{Text: `"string"`})
		f.register(valueSubject, schemaclient.Schema{Type: "JSON", Text: `{"required":["id"]}`})
		f.Sleep(callTimeout)
		const path = "/v1/topics/t/records?key=anna"
		lines := []byte(orderJSON(1) + "\n{}\n" + orderJSON(2))
		if status, body := f.request(http.MethodPost, path, lines); status != 400 ||
			!bytes.Contains(body, []byte("line 2")) {
			f.t.Errorf("an invalid line gives %d %s", status, body)
		}
		_, body := f.request(http.MethodPost, path+"&on_error=skip", lines)
		if !bytes.Contains(body, []byte(`"stored":2,"skipped":1`)) {
			f.t.Errorf("with on_error=skip: %s", body)
		}
		f.requireTexts(f.readLastDecoded(&v1.Filter{DecodedKey: text(`"anna"`)}, 1), orderJSON(1), orderJSON(2))
	})
}

func TestIngestionTakesTheKeyFromTheEncodedValue(t *testing.T) {
	simulate(t, setup{brokers: 1}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{ValidateValues: new(true)})
		f.createTopic(topic, 1, "")
		f.register(valueSubject, schemaclient.Schema{Text: `{"type":"record","name":"R","fields":[
			{"name":"at","type":{"type":"long","logicalType":"timestamp-millis"}}]}`})
		f.Sleep(callTimeout)
		f.request(http.MethodPost, "/v1/topics/t/records?key_field=at", []byte(`{"at":"2026-01-31T13:00:00+01:00"}`))
		records := f.readLastDecoded(nil, 1)
		if want := "2026-01-31T12:00:00Z"; len(records) != 1 || records[0].GetKey().GetText() != want {
			f.t.Errorf("got %v, want one record with the key %s", records, want)
		}
	})
}

func TestCopyStopsBeforeARecordThatTheDestinationWouldMisread(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		other := f.newCluster(setup{})
		for _, c := range []*fixture{f, other} {
			c.createTopic(topic, 1, "")
			c.importSchema("same", 1, orderSchema(""))
		}
		f.importSchema("missing", 2, orderSchema("missing"))
		f.importSchema("differs", 3, orderSchema("differs"))
		other.importSchema("differs", 3, schemaclient.Schema{Text: `"bytes"`})
		f.writeBytes(order(1, 1), order(2, 2), order(3, 3))
		command := []string{"copy", topic, topic, "--to-server", other.Running()[0].URL()}
		got := f.RunCommand(f.within(world.Patience), command...)
		if text := fmt.Sprint(got); !strings.Contains(text, "schema 2 is missing") ||
			!strings.Contains(text, "schema 3 is another schema") {
			f.t.Errorf("got %+v", got)
		}
		other.requireTexts(other.readLastDecoded(nil, 10), orderJSON(1), string(order(2, 2)))
		got = f.RunCommand(f.within(world.Patience), append(command, "--ignore-schemas")...)
		if !strings.Contains(fmt.Sprint(got), "copied 3 records") {
			f.t.Errorf("with --ignore-schemas: %+v", got)
		}
	})
}

// restoreElsewhere returns a new cluster that has run prepare and a restore, and that command's
// result.
func (f *fixture) restoreElsewhere(prepare func(*fixture)) (*fixture, world.Result) {
	from, cluster := f.Cluster.Bucket.URL, f.Client.Cluster()
	f.PowerLoss(f.Running()...)
	next := f.newCluster(setup{bucket: true})
	prepare(next)
	return next, next.RunCommand(f.within(world.Patience), "restore", "--yes", "--from", from, "--cluster", cluster)
}

func TestUploadedRecordsDecodeAfterARestore(t *testing.T) {
	inv.Covers(t, "INV-Y1", "INV-Y2")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		var ids []int32
		// A flush writes the schemas too, so the first upload runs without one while they fail.
		f.Cluster.Bucket.Inject(
			memstore.Fault{Kind: memstore.Internal500, Op: memstore.Put, Prefix: f.Client.Cluster() + "/s1/"})
		for i := range 8 {
			ids = append(ids, f.register(valueSubject, orderSchema(fmt.Sprint("version ", i))))
			f.writeBytes(order(ids[i], i))
			if i == 0 {
				f.roll()
				f.Sleep(20 * time.Second)
				objects, err := f.Cluster.Bucket.Objects(f.ctx)
				f.must(err)
				if strings.Contains(fmt.Sprint(objects), ".seg:") {
					f.t.Fatal("a segment is in the bucket before its schema")
				}
				f.Cluster.Bucket.Heal()
			}
			f.flush()
			objects, err := f.Cluster.Bucket.Objects(f.ctx)
			f.must(err)
			var backups []string
			for key := range objects {
				if strings.Contains(key, "/s1/") {
					backups = append(backups, key)
				}
			}
			if len(backups) == 0 ||
				!bytes.Contains(objects[slices.Max(backups)], binary.AppendUvarint(nil, uint64(ids[i]))) {
				f.t.Fatalf("segment %d is in the bucket before its schema", i)
			}
		}
		f.until("the old backups are deleted", func() bool {
			objects, err := f.Cluster.Bucket.Objects(f.ctx)
			return err == nil && strings.Count(fmt.Sprint(objects), ".schemas:") == 2
		})
		next, result := f.restoreElsewhere(func(*fixture) {})
		f.must(result.Err())
		next.requireOrders(0, 1, 2, 3, 4, 5, 6, 7)
		if v, err := next.registry().GetVersion(f.ctx, valueSubject, 8, false); err != nil || v.ID != ids[7] {
			f.t.Errorf("the last version is %v: %v", v, err)
		}
	})
}

func TestAdoptedTopicNeedsItsSourceNoMore(t *testing.T) {
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.writeBytes(order(f.register(valueSubject, orderSchema("")), 1))
		f.flush()
		second, result := f.restoreElsewhere(func(*fixture) {})
		f.must(result.Err())
		f.Sleep(5 * time.Second) // until the manifest that names the source is written
		call(second, second.admin().AdoptTopic, &v1.AdoptTopicRequest{Topic: topic})
		f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.Denied403})
		third, result := second.restoreElsewhere(func(*fixture) {})
		f.must(result.Err())
		third.requireOrders(1)
	})
}

func TestRestoreKeepsTheTargetsSubjectsAndReportsConflicts(t *testing.T) {
	inv.Covers(t, "INV-Y1")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.writeBytes(order(f.register(valueSubject, orderSchema("source")), 1))
		f.importSchema("imported", 7, orderSchema("source's 7"))
		f.run("tiering", "flush")
		var own int32
		next, result := f.restoreElsewhere(func(next *fixture) {
			own = next.register(valueSubject, orderSchema("target"))
			next.importSchema("own", 7, orderSchema("target's 7"))
		})
		next.requireOrders(1)
		latest, err := next.registry().GetVersion(f.ctx, valueSubject, -1, false)
		f.must(err)
		seven, err := next.registry().GetSchema(f.ctx, 7)
		f.must(err)
		if latest.ID != own || !strings.Contains(seven.Text, "target's 7") ||
			result.ExitCode != 7 || !strings.Contains(result.Stderr, "restore those into another cluster: [7]") {
			f.t.Errorf("the latest version is %v, schema 7 is %v, and the result is %+v", latest, seven, result)
		}
	})
}

func TestRecoveryReturnsTheSchemasThatTheSurvivorHasMissed(t *testing.T) {
	inv.Covers(t, "INV-Y1", "INV-Y2")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		survivor := f.pickAny()
		f.createTopic(topic, 1, "")
		f.writeBytes(order(f.register(valueSubject, orderSchema("known")), 1))
		f.Kill(survivor)
		f.writeBytes(order(f.register(valueSubject, orderSchema("missed")), 2))
		f.run("tiering", "flush")
		f.Kill(f.Running()...)
		f.runRecover(survivor, "--yes", true, "schema registry returns")
		f.start(survivor)
		f.setReplicas(1)
		f.writeBytes(order(f.register(valueSubject, orderSchema("new")), 3))
		f.requireOrders(1, 2, 3)
	})
}

func TestSalvageWritesTheRecordsOfValidatedTopics(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		stale, lost, joiners := f.leaveBehind(func() {})
		f.runRecover(stale, lostFlag(lost)+" --yes --without-comparing", true)
		f.start(append(joiners, stale)...)
		f.writeValue(topic, "3", 1)
		f.setDefaults(&v1.PolicySettings{ValidateValues: new(true)})
		f.run("topic", "override", topic, "confluent.key.schema.validation=true", "--yes")
		_, copies := f.awaitSalvage(joiners, "1 record of topic "+topic)
		f.run(append([]string{"cluster", "salvage"}, copies...)...)
		f.requireValues(topic+"-salvaged", "2")
	})
}

func TestSalvageReturnsTheSchemasOfItsRecords(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		var lost, referring, imported int32 = 0, 0, 7
		f.register(valueSubject, orderSchema("known"))
		stale, gone, joiners := f.leaveBehind(func() {
			lost = f.register(valueSubject, orderSchema("lost"))
			referring = f.register("orders", schemaclient.Schema{
				Text:       `{"type":"array","items":"Order"}`,
				References: []schemaclient.Reference{{Name: "Order", Subject: valueSubject, Version: 2}},
			})
			f.importSchema("note", imported, schemaclient.Schema{Text: `{"type":"fixed","name":"Note","size":2}`})
			f.register("notes", schemaclient.Schema{
				Text:       `{"type":"array","items":"Note"}`,
				References: []schemaclient.Reference{{Name: "Note", Subject: "note", Version: 1}},
			})
		})
		f.runRecover(stale, lostFlag(gone)+" --yes --without-comparing", true)
		f.start(append(joiners, stale)...)
		newer := f.register(valueSubject, orderSchema("newer"))
		_, copies := f.awaitSalvage(joiners,
			fmt.Sprintf("would register schema %d as version 3 of subject t-value, soft-deleted", lost))
		result := f.RunCommand(f.ctx, append([]string{"cluster", "salvage"}, copies...)...)
		if result.ExitCode != 5 ||
			!strings.Contains(result.Stderr, fmt.Sprint(referring, " of subject orders is left out")) {
			f.t.Errorf("the result is %+v", result)
		}

		f.writeBytes(order(lost, 1))
		if records, _ := f.fetchDecoded(&v1.Filter{Contains: text("note")}); len(records) != 1 {
			f.t.Errorf("the record of the lost schema does not decode: %v", records)
		}
		for subject, id := range map[string]int32{valueSubject: newer, "note": imported, "notes": 0} {
			if v, err := f.registry().GetVersion(f.ctx, subject, -1, false); err != nil || (id != 0 && v.ID != id) {
				f.t.Errorf("the latest version of %s is %v: %v", subject, v, err)
			}
		}
		again := f.RunCommand(f.ctx, append([]string{"cluster", "salvage", "--plan"}, copies...)...)
		if strings.Contains(again.Stdout, "schema") {
			f.t.Errorf("the next plan is %+v", again)
		}
	})
}

// The outside registry is the built-in one of another cluster.
func TestOutsideRegistryDecodesAndItsOutageLosesNothing(t *testing.T) {
	inv.Covers(t, "INV-Y5")
	simulate(t, setup{brokers: 1}, func(other *fixture) {
		other.register("note", schemaclient.Schema{Text: `{"type":"fixed","name":"Note","size":2}`})
		id, late := other.register(valueSubject, orderSchema("")), other.register(valueSubject, orderSchema("late"))
		referring := other.register("referring", schemaclient.Schema{
			Text:       `{"type":"array","items":"Note"}`,
			References: []schemaclient.Reference{{Name: "Note", Subject: "note", Version: 1}},
		})
		f := other.newCluster(
			setup{configure: func(c *broker.Config) { c.SchemaRegistry.URL = other.Running()[0].URL() }},
		)
		f.createTopic(topic, 1, "")
		f.writeBytes(order(id, 1), frame(referring, 0), order(9, 2))
		records, _ := f.fetchDecoded(nil)
		f.requireTexts(records, orderJSON(1), "[]", string(order(9, 2)))
		f.writeBytes(order(late, 3))

		f.setDefaults(&v1.PolicySettings{ValidateValues: new(true)})
		f.Sleep(callTimeout)
		write := f.listWriters()["records"]
		if err := write(frame(referring, 0)); client.AsError("", err).Temporary() || err == nil {
			f.t.Errorf("a schema of another subject gives %v", err)
		}
		f.Kill(other.Running()...)
		records, _ = f.fetchDecoded(nil)
		f.requireTexts(records, orderJSON(1), "[]", string(order(9, 2)), string(order(late, 3)))
		if reason := records[3].GetValueSchema().GetError(); !strings.Contains(reason, "does not answer") {
			f.t.Errorf("the reason is %q", reason)
		}
		f.must(write(order(id, 4)))
		if !client.AsError("", write(order(late, 5))).Temporary() {
			f.t.Error("a schema that cannot be looked up is not a temporary error")
		}
		other.start(other.Brokers()...)
		f.await("the registry is used again", func() error { return write(order(late, 5)) })
	})
}

func TestRecordShowsNoSchemaOfAnotherTenant(t *testing.T) {
	simulate(t, setup{}, func(f *fixture) {
		f.addAdmin()
		f.createTopic(topic, 1, "")
		own, foreign := f.register(valueSubject, orderSchema("")), f.register("secret-value", orderSchema("secret"))
		f.writeBytes(order(own, 1), order(foreign, 2))
		b := f.Running()[0]
		key := call(f, f.accessAt(b, adminKey).CreateToken,
			&v1.CreateTokenRequest{Grants: &v1.Grants{Read: []string{topic}}}).GetToken()
		call(f, f.accessAt(b, adminKey).SetAccess, &v1.SetAccessRequest{Mode: v1.AccessMode_ENFORCE})
		f.http.Transport = bearer{key, f.http.Transport}
		records, _ := f.fetchDecoded(nil)
		f.requireTexts(records, orderJSON(1), string(order(foreign, 2)))
		schemas := api.NewSchemaServiceClient(f.connectTo(b))
		for _, name := range []*v1.SchemaName{{Id: foreign}, {Subject: "secret-value"}, {Id: 7}} {
			_, err := schemas.GetSchema(f.ctx, &v1.GetSchemaRequest{Schema: name})
			if err == nil || !strings.Contains(err.Error(), "has no grant") {
				f.t.Errorf("schema %v gives %v", name, err)
			}
		}
		encoded := call(f, schemas.EncodeJson,
			&v1.EncodeJsonRequest{Schema: &v1.SchemaName{Subject: valueSubject}, Json: orderJSON(5)})
		if !bytes.Equal(encoded.GetData(), order(own, 5)) {
			f.t.Errorf("encoded %v", encoded)
		}
	})
}

type bearer struct {
	token string
	next  http.RoundTripper
}

func (b bearer) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.Header.Set("Authorization", "Bearer "+b.token)
	return b.next.RoundTrip(r)
}
