package scenarios

import (
	"bytes"
	"iter"
	"maps"
	"slices"
	"strings"
	"testing"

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

// searchFiles returns the files that hold a text, as it is or in a value of a compressed batch.
func searchFiles(files iter.Seq2[string, []byte], text string) (found []string) {
	var d batch.Decoder
	for name, data := range files {
		holds := bytes.Contains(data, []byte(text))
		for at := bytes.Index(data, batchMagic); at >= 0; at = bytes.Index(data, batchMagic) {
			h, _ := batch.ParseHeader(data[at:])
			_, _ = d.Open(data[at:min(at+h.Size(), len(data))]) // anything else has no records
			for r := new(batch.Record); d.Next(r); {
				holds = holds || bytes.Contains(r.Value, []byte(text))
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
