package scenarios

import (
	"bytes"
	"maps"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestErasureTakesAVerbatimBatchApart(t *testing.T) {
	inv.Covers(t, "INV-K4")
	simulate(t, setup{bucket: true}, func(f *fixture) {
		f.setDefaults(&v1.PolicySettings{KeyIndex: new(true)})
		k := f.newKafkaProducer(1, "", kgo.ProducerBatchCompression(kgo.GzipCompression()), kgo.ManualFlushing())
		first := kgo.AbortingFirstErrPromise(k)
		for _, key := range []string{"anna", "ben"} {
			value := bytes.Repeat([]byte(key+" wrote"), 50)
			k.Produce(f.ctx, &kgo.Record{Key: []byte(key), Value: value}, first.Promise())
		}
		f.must(k.Flush(f.ctx))
		f.must(first.Err())
		searchAll := func(text string) []string {
			objects, err := f.Cluster.Bucket.Objects(f.ctx)
			f.must(err)
			found := searchFiles(maps.All(objects), text)
			for _, b := range f.Brokers() {
				found = append(found, searchFiles(b.Data.Files(), text)...)
			}
			return found
		}
		if len(searchAll(string(batchMagic)+"\x04")) == 0 || len(searchAll("anna wrote")) == 0 {
			f.t.Fatal("no file has the records in a batch of version 4")
		}
		call(f, f.Client.Compaction().EraseKey, &v1.EraseKeyRequest{Topic: topic, Key: text("anna")})
		f.until("the erasure is complete", func() bool {
			return f.getCompaction().GetErasures()[0].GetState() == v1.Erasure_COMPLETE
		})
		if erased, kept := searchAll("anna wrote"), searchAll("ben wrote"); len(erased) > 0 || len(kept) == 0 {
			f.t.Errorf("the erased value is in %v, and the other in %v", erased, kept)
		}
	})
}
