package compactor_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/root"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/tiering"
)

func (f *fixture) countStoredBytes() (n uint64) {
	for seg := range topics.SealedSegments(f.topic()) {
		if seg.Folded() != nil {
			n += seg.Folded().ObjectBytes
		} else if seg.Object != nil {
			n += seg.Object.Bytes
		}
	}
	return n
}

// fillToLimit writes small records, which grow when they are rewritten, and waits until some of
// their segments are folded. It then sets a size limit with room only for erase markers.
func (f *fixture) fillToLimit() (limit uint64) {
	f.Policy.Compaction, f.shrinks, f.Ahead = false, false, -2*time.Hour
	for range 12 {
		var records []batch.Record
		for i := range 300 {
			f.serial++
			value := fmt.Appendf(nil, "<%d>", f.serial)
			records = append(records, batch.Record{Key: fmt.Append(nil, "k", i), Value: value})
		}
		f.addToTwin(f.SealBatches(f.topic(), 0, f.BuildBatch(batch.Options{}, records...)).ID)
	}
	f.StartAll()
	f.Await("folded", func() bool { return f.Tiered() && f.CountFolded(f.topic()) > 0 })
	limit = f.countStoredBytes() * 11 / 10
	f.Do(func() { f.Policy.RetentionBytes = tiering.Max(limit) })
	return limit
}

func (f *fixture) expectNothingExpired() {
	f.T.Helper()
	Pass(2 * time.Minute)
	if start := f.topic().Ranges()[0].Start + f.topic().Ranges()[len(f.topic().Ranges())-1].Start; start > 0 {
		f.T.Fatalf("%d offsets have expired", start)
	}
	f.check()
}

func TestErasureExpiresNothingUnderASizeLimit(t *testing.T) {
	inv.Covers(t, "INV-F6")
	bubble(t, func(t *testing.T, f *fixture) {
		limit := f.fillToLimit()
		for _, key := range []string{"k1", "k2"} {
			f.erase(key)
			f.awaitRequests()
			f.expectNothingExpired()
		}
		if f.countStoredBytes() <= limit {
			t.Fatal("the segments have not grown beyond the limit")
		}
		f.must(f.Brokers[BrokerA].Service.Flush(t.Context(), name, nil))
		f.KillAll()
		f.restoreWith(func() { f.StartAll() })
		f.must(f.Brokers[BrokerA].Service.Restore.Adopt(t.Context(), name, nil))
		f.erase("k3")
		f.awaitRequests()
		f.KillAll()
		Pass(tiering.RestoreGrace)
		f.StartAll()
		f.expectNothingExpired()
		f.Do(func() { f.Policy.RetentionBytes.Value /= 2 })
		f.Await("expired", func() bool {
			return f.topic().Ranges()[0].Start+f.topic().Ranges()[1].Start > 0
		})
	})
}

func TestSegmentThatAnErasureSealsCountsLater(t *testing.T) {
	inv.Covers(t, "INV-F6")
	bubble(t, func(_ *testing.T, f *fixture) {
		limit := f.fillToLimit()
		f.Do(func() { f.Ahead = 0 })
		f.erase("k1")
		f.serial++
		open := batch.Record{Key: []byte("large"), Value: fmt.Appendf(make([]byte, limit/2), "<%d>", f.serial)}
		f.addToTwin(f.SealBatches(f.topic(), 0, f.BuildBatch(batch.Options{}, open)).ID)
		f.awaitRequests()
		f.expectNothingExpired()
		Pass(root.DefaultSegmentMaxAge)
		f.Await("expired", func() bool { return f.topic().Ranges()[0].Start > 0 })
	})
}
