package scenarios

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/storage/batch"
)

func (f *fixture) getCompaction() *v1.GetCompactionResponse {
	return call(f, f.Client.Compaction().GetCompaction, &v1.GetCompactionRequest{Topic: topic})
}

// compact runs a pass, and returns the status after it.
func (f *fixture) compact() *v1.GetCompactionResponse {
	call(f, f.Client.Compaction().CompactTopic, &v1.CompactTopicRequest{Topic: topic})
	f.until("the pass is done", func() bool { return !f.getCompaction().GetPassRequested() })
	return f.getCompaction()
}

// searchFiles returns the files that hold a text, as it is or in a record of a compressed batch.
func searchFiles(files iter.Seq2[string, []byte], text string) (found []string) {
	var d batch.Decoder
	for name, data := range files {
		holds := bytes.Contains(data, []byte(text))
		for at := bytes.Index(data, batchMagic); at >= 0; at = bytes.Index(data, batchMagic) {
			h, _ := batch.ParseHeader(data[at:])
			_, _ = d.Open(data[at:min(at+h.Size(), len(data))]) // anything else has no records
			for r := new(batch.Record); d.Next(r); {
				holds = holds || bytes.Contains(r.Value, []byte(text)) || bytes.Contains(r.Key, []byte(text))
			}
			data = data[at+1:]
		}
		if holds {
			found = append(found, name)
		}
	}
	return found
}

func TestErasedValuesLeaveEveryFile(t *testing.T) {
	inv.Covers(t, "INV-K4")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{KeyIndex: new(true)})
		f.createTopic(topic, 1, "")
		codecs, offline := []string{client.CompressionNone, client.CompressionZstd}, f.pickAny()
		for ranges := range int32(2) {
			f.setRanges(topic, ranges+1)
			for _, codec := range codecs {
				sdk, err := f.NewClient(client.Config{Compression: codec})
				f.must(err)
				for _, key := range []string{"anna", "ben"} {
					value := bytes.Repeat([]byte(key+" wrote "+codec), 20)
					f.must(sdk.Produce(f.ctx, topic, client.Record{Key: []byte(key), Value: value}))
				}
			}
		}
		for _, codec := range codecs {
			found := searchFiles(offline.Data.Files(), "anna wrote "+codec)
			if !slices.ContainsFunc(found, func(name string) bool { return strings.HasSuffix(name, ".wal") }) {
				f.t.Fatalf("the search finds the %s value in no journal: %v", codec, found)
			}
		}
		f.Kill(offline)
		call(f, f.Client.Compaction().EraseKey, &v1.EraseKeyRequest{Topic: topic, Key: text("anna")})
		f.until("the erasure waits for the offline broker", func() bool {
			s := f.getCompaction()
			return s.GetErasures()[0].GetState() == v1.Erasure_PURGING && strings.Contains(s.GetError(), idOf(offline))
		})
		f.start(offline)
		f.until("the erasure is complete", func() bool {
			return !slices.ContainsFunc(f.getCompaction().GetErasures(), func(e *v1.Erasure) bool {
				return e.GetState() != v1.Erasure_COMPLETE
			})
		})
		bucket, err := f.Cluster.Bucket.Objects(f.ctx)
		f.must(err)
		objects := maps.All(bucket)
		erased := searchFiles(objects, "anna wrote")
		for _, b := range f.Brokers() {
			erased = append(erased, searchFiles(b.Data.Files(), "anna wrote")...)
			erased = append(erased, searchFiles(b.Raft.Files(), "anna wrote")...)
		}
		for _, codec := range codecs {
			if kept := searchFiles(objects, "ben wrote "+codec); len(erased) > 0 || len(kept) == 0 {
				f.t.Errorf("%s: the erased values are in %v, and the other in %v", codec, erased, kept)
			}
		}
		if records, gaps := f.readAll(topic); len(records) < 5 || len(gaps) > 0 ||
			len(slices.DeleteFunc(records, func(r client.Record) bool { return r.Tombstone })) != 4 {
			f.t.Errorf("want four records and the marker: %v, %v", records, gaps)
		}
	})
}

func TestErasedKeyAndItsDigestLeaveEveryFile(t *testing.T) {
	inv.Covers(t, "INV-K4")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		const key, day = "anna@example.com", 24 * time.Hour
		digest := sha256.Sum256([]byte(key))
		searchBrokers := func(text string) (found []string) {
			for _, b := range f.Brokers() {
				found = slices.Concat(found, searchFiles(b.Data.Files(), text), searchFiles(b.Raft.Files(), text))
			}
			return found
		}
		skip := func(d time.Duration) {
			f.PowerLoss(f.Brokers()...)
			f.Sleep(d)
			f.start(f.Brokers()...)
		}
		erasure := func() *v1.Erasure { return f.getCompaction().GetErasures()[0] }
		f.createTopic(topic, 1, "")
		f.run("policy", "update", "default", "--tombstone-retention", "7d")
		for _, k := range []string{key, "ben"} {
			f.must(f.Client.Produce(f.ctx, topic, client.Record{Key: []byte(k), Value: []byte("v")}))
		}
		f.setRanges(topic, 2)
		call(f, f.Client.Compaction().EraseKey, &v1.EraseKeyRequest{Topic: topic, Key: text(key)})
		if len(searchBrokers(string(digest[:]))) == 0 {
			f.t.Fatal("the search does not find the digest of a pending erasure")
		}
		f.until("the erasure is complete", func() bool { return erasure().GetState() == v1.Erasure_COMPLETE })
		if found := searchBrokers(string(digest[:])); len(found) > 0 {
			f.t.Fatalf("the digest is in %v", found)
		}

		skip(6 * day)
		f.Sleep(10 * time.Second)
		left := time.Until(erasure().GetMarkerExpireTime().AsTime())
		if records, _ := f.readAll(topic); len(records) != 2 || left.Round(time.Hour) != day {
			f.t.Fatalf("want a record and the marker for another day: %v, %v", records, erasure())
		}
		skip(day)
		f.until("the marker is removed", func() bool { return erasure().GetMarker() == v1.Erasure_REMOVED })
		if records, gaps := f.readAll(topic); len(records) != 1 || string(records[0].Key) != "ben" || len(gaps) > 0 {
			f.t.Fatalf("want only the other key: %v, %v", records, gaps)
		}
		f.until("the brokers have deleted the key", func() bool { return len(searchBrokers(key)) == 0 })
		skip(2 * day) // more than delete_grace
		f.Sleep(10 * time.Second)
		f.run("sweep")
		objects, err := f.Cluster.Bucket.Objects(f.ctx)
		f.must(err)
		for _, trace := range []string{key, string(digest[:])} {
			if found := append(searchBrokers(trace), searchFiles(maps.All(objects), trace)...); len(found) > 0 {
				f.t.Errorf("%q is in %v", trace, found)
			}
		}
	})
}

func TestRetryAfterCompactionDoesNotBringBackAnOldValue(t *testing.T) {
	inv.Covers(t, "INV-K3")
	simulate(t, setup{brokers: 1, bucket: true}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{Compaction: new(true)})
		f.createTopic(topic, 1, "")
		b := f.Brokers()[0]
		produce := malachiv1connect.NewProduceServiceClient(f.connectTo(b)).Produce
		request := func(value string) *v1.ProduceRequest {
			records := []*v1.Record{{Key: text("k"), Value: text(value)}}
			return &v1.ProduceRequest{Topic: topic, Producer: strings.Repeat(value, 6), Records: records}
		}
		call(f, produce, request("old"))
		call(f, produce, request("new"))
		f.compact()
		f.Kill(b)
		f.start(b)
		f.until("the retry is answered", func() bool {
			_, err := produce(f.ctx, request("old"))
			return err == nil || client.AsError("", err).Reason == v1.Reason_STALE_SEQUENCE
		})
		if res := call(f, produce, request("new")); !res.GetResults()[0].GetDuplicate() {
			f.t.Errorf("the retry of a record that was kept returned %v", res)
		}
		if records, _ := f.readAll(topic); len(records) != 1 || string(records[0].Value) != "new" {
			f.t.Errorf("the topic has %v", records)
		}
	})
}

// Too little is written for an ordinary pass, and each broker restarts while the record ages.
func TestMaximumCompactionLagHoldsThroughCrashes(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{bucket: true}, func(f *fixture) {
		const lag = 20 * time.Minute
		f.setDefaults(&v1.PolicySettings{Compaction: new(true)})
		f.createTopic(topic, 1, "")
		f.writeValue(topic, "a", 100)
		f.compact()
		f.run("topic", "override", topic, fmt.Sprint("max.compaction.lag.ms=", lag.Milliseconds()), "--yes")
		f.writeValue(topic, "b", 1)
		deadline := time.Now().Add(lag)
		for _, b := range f.Brokers() {
			f.Sleep(time.Minute)
			f.Kill(b)
			f.start(b)
		}
		f.Sleep(time.Until(deadline))
		f.requireValues(topic, strings.Repeat("a", 99)+"b")
	})
}
