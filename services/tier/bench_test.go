package tier_test

import (
	"testing"

	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// BenchmarkRestore plans and records topics of 5,000 and 20,000 segments from a bucket in memory.
// The commands are applied at once, without a Raft group.
func BenchmarkRestore(b *testing.B) {
	for name, n := range map[string]int{"5000": 5000, "20000": 20000} {
		b.Run(name, func(b *testing.B) {
			old := memstore.New(memstore.Config{})
			uid := storage.TopicUID{1}
			r := manifest.Range{
				ID: storage.RangeID{Topic: uid}, State: manifest.RangeActive, SealedEnd: storage.End(n),
				NextSegment: uint32(n),
			}
			for i := range n {
				s := manifest.Segment{
					Seq: uint32(i), State: manifest.SegmentSealed, Base: storage.Offset(i), End: storage.End(i + 1),
					Bytes: 9, Digest: 1, SealTime: 5, Attempt: 1,
					Object: &manifest.Object{Attempt: 1, Bytes: 10, Bucket: "mem:/old", Time: 6},
				}
				r.Segments = append(r.Segments, s)
				key := tiering.Name{
					Segment: storage.SegmentID{Range: r.ID, Seq: s.Seq}, Base: s.Base, Attempt: 1,
				}.Key(ClusterID)
				if _, err := old.Put(b.Context(), key, objectstore.ContentOf(make([]byte, 10)),
					objectstore.PutOptions{}); err != nil {
					b.Fatal(err)
				}
			}
			m := &manifest.Topic{
				Cluster: ClusterID, UID: uid, Name: "orders", MetaVersion: 9, State: manifest.TopicActive,
				InitialRanges: 1, Ranges: []manifest.Range{r},
			}
			if err := manifest.Write(b.Context(), old, m); err != nil {
				b.Fatal(err)
			}
			for b.Loop() {
				w := NewWorld(b)
				w.Cluster, w.Others = storage.ClusterID{8}, map[string]*memstore.Store{"mem:/old": old}
				w.Brokers[BrokerA].Start()
				if got, err := w.Brokers[BrokerA].Service.Restore.Topic(b.Context(), "mem:/old", ClusterID, uid,
					restore.Options{}); err != nil || got.Plan.Segments != n {
					b.Fatal(err, got.Why)
				}
				w.KillAll()
			}
			b.ReportMetric(float64(n*b.N)/b.Elapsed().Seconds(), "segments/s")
		})
	}
}
