package scenarios

import (
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

func avroString(id int32, s string) []byte { return append(frame(id, byte(2*len(s))), s...) }

func (f *fixture) requireKeyProblem(req *v1.EraseKeyRequest, want v1.KeyProblem_Kind, advice string) {
	f.t.Helper()
	_, err := f.Client.Compaction().EraseKey(f.ctx, req)
	if err == nil || client.AsError("", err).Metadata["key_problem"] != want.String() {
		f.t.Fatalf("the erasure %v returns %v, want %v", req, err, want)
	}
	if !strings.Contains(err.Error(), advice) {
		f.t.Errorf("got %v, want the advice %q", err, advice)
	}
	if started := f.getCompaction().GetErasures(); len(started) > 0 {
		f.t.Errorf("a refusal has started %v", started)
	}
}

// eraseAndCount waits for an erasure, and returns how many records it has removed.
func (f *fixture) eraseAndCount(req *v1.EraseKeyRequest) uint64 {
	f.t.Helper()
	id := call(f, f.Client.Compaction().EraseKey, req).GetErasureId()
	var e *v1.Erasure
	f.until("the erasure is complete", func() bool {
		e = f.getCompaction().GetErasures()[id-1]
		return e.GetState() == v1.Erasure_COMPLETE
	})
	return e.GetRemovedRecords()
}

// produceInOrder makes a call for each list, because one call keeps no order between keys.
func (f *fixture) produceInOrder(lists ...[]client.Record) {
	for _, records := range lists {
		f.must(f.Client.Produce(f.ctx, topic, records...))
	}
}

func (f *fixture) getByDecodedKey(key string) (status int) {
	res, err := f.http.Get(f.Running()[0].URL() + "/v1/topics/" + topic + "/keys/" + key + "?decoded_key=true")
	f.must(err)
	defer res.Body.Close()
	return res.StatusCode
}

func TestProgramErasesAKeyInEveryEncoding(t *testing.T) {
	inv.Covers(t, "INV-K6")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.createPartitioned("murmur2")
		id := f.register(topic+"-key", schemaclient.Schema{Text: `"string"`})
		header := []client.Header{{Key: schema.KeyHeader, Value: frame(id)}}
		for _, r := range []client.Record{
			{Key: avroString(id, "anna"), Value: []byte("first")},
			{Key: avroString(id, "anna"), Value: []byte("second")},
			{Key: []byte("\x08anna"), Value: []byte("last"), Headers: header},
			{Key: avroString(id, "ben"), Value: []byte("other")},
		} {
			f.must(f.Client.Produce(f.ctx, topic, r))
			f.Sleep(time.Second)
		}
		found := call(f, f.fetcher().ResolveKey, &v1.ResolveKeyRequest{Topic: topic, DecodedKey: text("anna")})
		f.requireTexts([]*v1.FetchedRecord{found.GetRecord()}, "last")
		for i, step := range []struct {
			req  *v1.EraseKeyRequest
			want uint64
		}{
			{&v1.EraseKeyRequest{Topic: topic, Key: data([]byte("anna"))}, 0},
			{&v1.EraseKeyRequest{Topic: topic, Key: text("anna")}, 3},
			{&v1.EraseKeyRequest{Topic: topic, DecodedKey: text("anna")}, 0},
			{&v1.EraseKeyRequest{Topic: topic, Key: text("nobody")}, 0},
		} {
			if got := f.eraseAndCount(step.req); got != step.want {
				f.t.Errorf("erasure %d has removed %d records, want %d", i, got, step.want)
			}
		}
		left, _ := f.fetchDecoded(nil)
		f.requireTexts(slices.DeleteFunc(left, (*v1.FetchedRecord).GetTombstone), "other")
		for key, want := range map[string]int{"anna": http.StatusNotFound, "ben": http.StatusOK} {
			if got := f.getByDecodedKey(key); got != want {
				f.t.Errorf("the key route returns %d for %s, want %d", got, key, want)
			}
		}
	})
}

func TestErasureFindsARareEncodingAndSparesOtherKeys(t *testing.T) {
	inv.Covers(t, "INV-K6")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		id := f.register("com.acme.Number", schemaclient.Schema{Text: `"long"`})
		header := []client.Header{{Key: schema.KeyHeader, Value: frame(id)}}
		filler := slices.Repeat([]client.Record{{Key: []byte("plain")}}, 100)
		// With the header, the byte "2" is the number 25.
		rare := []client.Record{{Key: frame(id, 2*7)}, {Key: []byte("2")}, {Key: []byte("2"), Headers: header}}
		f.produceInOrder(filler, rare, filler)

		f.requireKeyProblem(&v1.EraseKeyRequest{Topic: topic, DecodedKey: text("25")}, v1.KeyProblem_SHARED_BYTES, "")
		if got := f.eraseAndCount(&v1.EraseKeyRequest{Topic: topic, DecodedKey: text("7")}); got != 1 {
			f.t.Errorf("the erasure has removed %d records, want 1", got)
		}
	})
}

func TestPlainValueDoesNotEndTheSearchForEncodings(t *testing.T) {
	inv.Covers(t, "INV-K6")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		id := f.register("com.acme.Name", schemaclient.Schema{Text: `"string"`})
		filler := slices.Repeat([]client.Record{{Key: []byte("plain")}}, 100)
		both := []client.Record{{Key: avroString(id, "anna")}, {Key: []byte("anna")}}
		f.produceInOrder(filler, both, filler)
		if got := f.eraseAndCount(&v1.EraseKeyRequest{Topic: topic, DecodedKey: text("anna")}); got != 2 {
			f.t.Errorf("the erasure has removed %d records, want 2", got)
		}

		unknown := []client.Record{{Key: avroString(id+1, "ben")}, {Key: []byte("ben")}}
		f.produceInOrder(unknown, filler)
		f.expect(1, "topic erase t --key ben --yes", "could not be decoded")
	})
}

func TestErasureIsRefusedIfARecordMaySpellItsKeyDifferently(t *testing.T) {
	inv.Covers(t, "INV-K6")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		register := func(field string) int32 {
			return f.register(topic+"-key",
				schemaclient.Schema{Text: `{"type":"record","name":"User","fields":[` + field + `]}`})
		}
		old := register(`{"name":"id","type":"int"}`)
		renamed := register(`{"name":"user","type":"int","aliases":["id"]}`)
		f.produceInOrder([]client.Record{{Key: frame(old, 2*1)}, {Key: frame(renamed, 2*1)}, {Key: frame(old, 2*2)}})

		erase := func(key string) *v1.EraseKeyRequest { return &v1.EraseKeyRequest{Topic: topic, Key: text(key)} }
		f.requireKeyProblem(erase(`{"id":1}`), v1.KeyProblem_UNDECODED, "another spelling")
		if got := f.eraseAndCount(erase(`{"id":2}`)); got != 1 {
			f.t.Errorf("the erasure of a key with one spelling has removed %d records, want 1", got)
		}
		if got := f.eraseAndCount(erase(`{"user":1}`)); got != 2 {
			f.t.Errorf("the erasure with the latest name has removed %d records, want 2", got)
		}
	})
}

// hideEncodedKey hides a value of the key anna, with a schema, and then adds a plain one.
func (f *fixture) hideEncodedKey() (encoded []byte) {
	encoded = avroString(f.register("com.acme.Name", schemaclient.Schema{Text: `"string"`}), "anna")
	f.hideRecord(client.Record{Key: encoded, Value: []byte("secret")}, "anna")
	return encoded
}

// hideRecord puts a record between plain keys. Then it makes the segments unreadable, so that no
// call can finish its search, and adds a value of a plain key.
func (f *fixture) hideRecord(hidden client.Record, plainKey string) {
	f.setDefaults(&v1.PolicySettings{LocalRetentionMaxAge: maxAge(0)})
	f.createTopic(topic, 2, "")
	filler := slices.Repeat([]client.Record{{Key: []byte("plain")}}, 100)
	f.produceInOrder(filler, []client.Record{hidden}, filler)
	f.awaitEviction()
	f.Sleep(2 * tiering.MaxSkew) // so that the value is clearly older than the erasure
	objects, err := f.Cluster.Bucket.Objects(f.ctx)
	f.must(err)
	for key := range objects {
		if strings.HasSuffix(key, ".seg") {
			f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.Internal500, Op: memstore.Get, Prefix: key})
		}
	}
	f.produceInOrder(filler, []client.Record{{Key: []byte(plainKey), Value: []byte("secret")}})
	f.Running()[0].Restart() // it forgets the cached objects
}

func TestErasureSearchesForEncodingsInTheBackground(t *testing.T) {
	inv.Covers(t, "INV-K6")
	simulate(t, setup{brokers: 1, bucket: true, configure: tiered.configure}, func(f *fixture) {
		f.hideEncodedKey()
		call(f, f.Client.Compaction().EraseKey, &v1.EraseKeyRequest{Topic: topic, Key: text("anna")})
		f.Running()[0].Restart()
		f.expect(0, "topic describe t", "SEARCHING")
		f.Cluster.Bucket.Heal()
		f.until("the erasure is complete", func() bool {
			return f.getCompaction().GetErasures()[0].GetState() == v1.Erasure_COMPLETE
		})
		records, _ := f.readAll(topic)
		if slices.ContainsFunc(records, func(r client.Record) bool { return string(r.Value) == "secret" }) {
			f.t.Error("the complete erasure has left a value")
		}
		if got := f.getCompaction().GetErasures()[0].GetRemovedRecords(); got != 2 {
			f.t.Errorf("the erasure has removed %d records, want 2", got)
		}
	})
}

func TestSearchOfAnErasureRemovesNoLaterValue(t *testing.T) {
	inv.Covers(t, "INV-K6")
	simulate(t, setup{brokers: 1, bucket: true, configure: tiered.configure}, func(f *fixture) {
		encoded := f.hideEncodedKey()
		exitCode := make(chan int, 1)
		go func() {
			result := f.RunCommand(f.within(world.Patience), "topic", "erase", topic, "--key", "anna", "--yes")
			exitCode <- result.ExitCode
		}()
		f.until("the erasure has started", func() bool { return len(f.getCompaction().GetErasures()) > 0 })
		f.produceInOrder([]client.Record{{Key: encoded, Value: []byte("later")}})
		f.Sleep(5 * time.Second) // so that the command sees the search
		f.Cluster.Bucket.Heal()
		if code := <-exitCode; code != 7 {
			f.t.Errorf("the command exits with %d, want 7", code)
		}
		f.expect(0, "topic describe t", "FAILED")
		f.requireMetrics(`malachi_erasure_failures_total\S* 1`)
		f.expect(0, "get t anna --decode", "later")
		f.expect(0, "topic erase t --key anna --yes --wait", "is complete")
		f.expect(3, "get t anna --decode")
	})
}

func TestSearchOfAnErasureHidesNoLaterPlainValue(t *testing.T) {
	inv.Covers(t, "INV-K6")
	simulate(t, setup{brokers: 1, bucket: true, configure: tiered.configure}, func(f *fixture) {
		f.hideEncodedKey()
		call(f, f.Client.Compaction().EraseKey, &v1.EraseKeyRequest{Topic: topic, Key: text("anna")})
		f.produceInOrder([]client.Record{{Key: []byte("anna"), Value: []byte("later")}})
		f.Cluster.Bucket.Heal()
		f.until("the search has ended", func() bool {
			return f.getCompaction().GetErasures()[0].GetState() != v1.Erasure_SEARCHING
		})
		f.expect(0, "get t anna --decode", "later")
		f.expect(0, "topic describe t", "FAILED")
	})
}

// hideNumber hides the key 25, whose bytes are those of the plain key "2".
func (f *fixture) hideNumber() {
	id := f.register("com.acme.Number", schemaclient.Schema{Text: `"long"`})
	header := []client.Header{{Key: schema.KeyHeader, Value: frame(id)}}
	f.hideRecord(client.Record{Key: []byte("2"), Value: []byte("number"), Headers: header}, "2")
}

func TestSearchOfAnErasureSparesAnotherKeyWithItsBytes(t *testing.T) {
	inv.Covers(t, "INV-K6")
	simulate(t, setup{brokers: 1, bucket: true, configure: tiered.configure}, func(f *fixture) {
		f.hideNumber()
		call(f, f.Client.Compaction().EraseKey, &v1.EraseKeyRequest{Topic: topic, Key: text("2")})
		f.Cluster.Bucket.Heal()
		f.Sleep(time.Hour)
		f.expect(0, "topic describe t", "FAILED")
		records, _ := f.readAll(topic)
		if !slices.ContainsFunc(records, func(r client.Record) bool { return string(r.Value) == "number" }) {
			f.t.Error("the erasure has removed another key")
		}
		f.expect(5, "topic erase t --key 2 --yes", "another key with the same bytes")
	})
}

func TestErasureWritesNoMarkerThatCompactionWouldApplyToAnotherKey(t *testing.T) {
	inv.Covers(t, "INV-K6")
	simulate(t, setup{brokers: 1, bucket: true, configure: tiered.configure}, func(f *fixture) {
		f.hideNumber()
		f.expect(0, "policy update default --compaction on --yes")
		_, err := f.Client.Compaction().
			EraseKey(f.within(time.Minute), &v1.EraseKeyRequest{Topic: topic, Key: text("2")})
		if n := len(f.getCompaction().GetErasures()); err == nil || n != 0 {
			f.t.Errorf("got %v and %d erasures, want an error and none", err, n)
		}
	})
}

func TestErasureThatARestoreWouldUndoIsNoSuccess(t *testing.T) {
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		f.produceInOrder([]client.Record{{Key: []byte("anna")}})
		f.flush()
		f.Cluster.Bucket.Inject(memstore.Fault{Kind: memstore.Internal500, Op: memstore.Put})
		_, err := f.Client.Compaction().EraseKey(f.ctx, &v1.EraseKeyRequest{Topic: topic, Key: text("anna")})
		if err == nil || !strings.Contains(err.Error(), "repeat the erasure") {
			f.t.Errorf("got %v, want the advice to repeat the erasure", err)
		}
		f.Cluster.Bucket.Heal()
		f.expect(0, "topic erase t --key anna --yes --wait", "is complete")
	})
}

func TestErasureInAMirrorKeepsItsOffsets(t *testing.T) {
	inv.Covers(t, "INV-K4", "INV-B5")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		m := f.createMirror(0, 0, 7) // the last two partitions are empty
		m.copy(0, 0, 4,
			copied(0, "a", "secret"), copied(1, "c", "kept"), copied(2, "b", "secret"), copied(3, "a", "secret"))
		f.expect(0, "topic erase t --key a --yes")
		f.expect(0, "topic erase t --key b --yes --wait", "is complete") // it ends at the same offsets
		m.copy(0, 4, 5, copied(4, "a", "later"))
		f.requireSameRecords(f.fetchAll(2), []*kgo.Record{m.records[1], m.records[4]})
		bucket, err := f.Cluster.Bucket.Objects(f.ctx)
		f.must(err)
		found := searchFiles(maps.All(bucket), "secret")
		found = append(found, searchFiles(f.Brokers()[0].Data.Files(), "secret")...)
		if len(found) > 0 {
			f.t.Errorf("the erased values are in %v", found)
		}
	})
}

func TestAvroBytesFromBeforeTheLevelKeepTheirValue(t *testing.T) {
	simulate(t, setup{brokers: 1, bucket: true, level: storage.LevelConfluentBytes - 1}, func(f *fixture) {
		f.createTopic(topic, 1, "")
		id := f.register(topic+"-key", schemaclient.Schema{Text: `"bytes"`})
		key := append(frame(id), "\x04ab"...)
		f.produceInOrder([]client.Record{{Key: key, Value: []byte("old")}})
		f.expect(2, "produce t --key BGFi --key-schema t-key --tombstone", "feature level")
		f.expect(0, fmt.Sprint("cluster level ", storage.LevelConfluentBytes))
		f.produceInOrder([]client.Record{{Key: key, Value: []byte("new")}})
		f.Running()[0].Restart()
		f.expect(0, "get t YWI= --decode", "old")
		f.expect(0, "get t BGFi --decode", "new")
		f.expect(0, "consume t --decode --exit-at-end --format %k=%v", `"YWI="=old`, `"BGFi"=new`)
	})
}
