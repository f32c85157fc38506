package compactor_test

import (
	"crypto/rand"
	mathrand "math/rand/v2"
	"strconv"
	"testing"
	"time"

	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// update seals a segment with batches of 100 random keys and values, and returns its size.
func (f *fixture) update(batches, keys, valueBytes int) uint64 {
	all := make([][]byte, batches)
	for i := range all {
		f.serial++
		records, pick := make([]batch.Record, 100), mathrand.New(mathrand.NewPCG(f.serial, 0))
		for k := range records {
			records[k] = batch.Record{Key: []byte(strconv.Itoa(pick.IntN(keys))), Value: make([]byte, valueBytes)}
			_, _ = rand.Read(records[k].Value)
		}
		all[i] = f.BuildBatch(batch.Options{Producer: storage.ProducerID{1}, Sequence: f.serial}, records...)
	}
	return f.SealBatches(f.topic(), 0, all...).DataBytes
}

func TestMillionUpdatesAreReadWithFewRequests(t *testing.T) {
	if testing.Short() {
		t.Skip("it decodes three million records")
	}
	bubble(t, func(t *testing.T, f *fixture) {
		for range 100 {
			f.update(100, 1000, 100)
		}
		f.StartAll()
		f.compact()
		f.Restart()
		Pass(5 * time.Minute)
		before := f.Store.Calls(memstore.Get)
		records := len(f.drain(&consumer{}).records)
		gets := f.Store.Calls(memstore.Get) - before
		t.Logf("%d records in %d GETs", records, gets)
		if records != 1000 || gets > 5 {
			t.Fail()
		}
	})
}

func TestPassesWriteAtMostTwoBytesPerAppendedByte(t *testing.T) {
	for name, keys := range map[string]int{"steady": 500, "growing": 20_000} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(t *testing.T, f *fixture) {
				f.Ahead = -25 * time.Hour
				f.StartAll()
				var appended uint64
				for range 24 {
					appended += f.update(3, keys, 100)
					Pass(5 * time.Minute)
				}
				counters := &f.service().Counters
				ratio := float64(counters.WrittenBytes.Load()) / float64(appended)
				t.Logf("%.2f in %d passes", ratio, counters.Passes.Load())
				if ratio > 2 || counters.Passes.Load() < 3 {
					t.Fail()
				}
			})
		})
	}
}

func TestStatsShowWorkThatFallsBehind(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.Ahead = -3 * time.Hour
		f.update(17, 10, 10<<10)
		f.blockUploads(f.topic().Ranges()[0], 0)
		f.StartAll()
		f.erase("a")
		Pass(time.Minute)
		if b := f.service().Stats().Backlog; b.GetLagSeconds() != 7260 || b.GetErasureSeconds() != 60 {
			t.Errorf("the backlog is %v", b)
		}
	})
}

func TestFirstPassReadsEachSegmentTwice(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		var stored uint64
		for i := range 20 {
			stored += f.update(2, 500<<(i%2*10), 100) // every other segment loses almost nothing
		}
		f.StartAll()
		f.compact()
		ratio := float64(f.service().Counters.ReadBytes.Load()) / float64(stored)
		t.Logf("%.2f bytes read per byte", ratio)
		if ratio > 2.1 {
			t.Fail()
		}
	})
}

func TestRestartRepeatsOnlyOnePassOfABacklog(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.Store = memstore.New(memstore.Config{Latency: time.Second})
		var stored uint64
		for range 40 {
			stored += f.update(1, 5, 100)
		}
		f.Compact.ScanBytes = stored / 4
		f.StartAll()
		f.must(f.service().RequestPass(t.Context(), name))
		f.Await("two passes have finished", func() bool { return f.service().Counters.Passes.Load() >= 2 })
		f.Restart()
		f.awaitRequests()
		ratio := float64(f.service().Counters.ReadBytes.Load()) / float64(stored)
		if left := len(f.drain(&consumer{}).records); ratio < 0.5 || ratio > 1.1 || left != 5 {
			t.Errorf("%d records are left, and %.2f bytes were read per byte after the restart", left, ratio)
		}
	})
}

func TestPassesOverlapTheirRequests(t *testing.T) {
	const roundTrip, segments = 50 * time.Millisecond, 400
	for what, request := range map[string]func(*fixture){
		"compaction": func(f *fixture) { f.must(f.service().RequestPass(f.T.Context(), name)) },
		"erasure": func(f *fixture) {
			f.Do(func() { f.Policy.Compaction = false })
			f.erase("a")
		},
	} {
		t.Run(what, func(t *testing.T) {
			bubble(t, func(t *testing.T, f *fixture) {
				f.Store = memstore.New(memstore.Config{Latency: roundTrip})
				for range segments {
					f.write("a", "b")
				}
				f.StartAll()
				f.Await("all in the bucket", f.Tiered)
				request(f)
				for f.service().Counters.ReadBytes.Load() == 0 {
					Pass(roundTrip)
				}
				trips := 1.0
				for ; f.service().Counters.Passes.Load() == 0; trips++ {
					Pass(roundTrip)
				}
				t.Logf("%.2f round trips per segment", trips/segments)
				if trips/segments > 0.25 {
					t.Fail()
				}
			})
		})
	}
}
