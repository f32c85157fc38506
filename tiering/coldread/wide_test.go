package coldread

import (
	"context"
	"io"
	"math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// A consumer takes a MiB from one partition after the other, in a broker with 512 MiB.
func TestWideConsumerDownloadsEachByteOnce(t *testing.T) {
	const partitions, objectBytes, turnBytes = 48, 4 << 20, 1 << 20
	for _, batchBytes := range []int{16_000, 1_000_000} {
		synctest.Test(t, func(t *testing.T) {
			s := memstore.New(memstore.Config{Latency: 30 * time.Millisecond})
			m := build(t, spec{sizes: slices.Repeat([]int{batchBytes}, objectBytes/batchBytes)})
			put(t, s, m)
			r, stop := start(t, Config{CacheBytes: 32 << 20}, oneObject{s, m.Key})
			defer stop()
			rng, next := rand.New(rand.NewPCG(1, 1)), make([]storage.Offset, partitions)
			for slices.ContainsFunc(next, m.End.Holds) {
				p, o := rng.IntN(partitions), m.Object
				o.Key += strconv.Itoa(p)
				for room := turnBytes; room > batchBytes && m.End.Holds(next[p]); {
					got, err := r.Read(t.Context(), o, next[p], m.End, room, nil)
					if err != nil {
						t.Fatal(err)
					}
					m.check(t, got, next[p], m.End, room)
					next[p] = got[len(got)-1].Header.End().Next()
					room -= len(got) * len(got[0].Data)
				}
			}
			stats := r.Stats()
			ratio := float64(stats.Fetched) / float64(stats.Delivered)
			t.Logf("batches of %d bytes: downloaded %.2f times, in %d GETs", batchBytes, ratio, stats.Gets)
			if ratio > 1.05 || stats.Gets > 3*partitions*objectBytes/turnBytes {
				t.Error("want each byte once, in a few GETs per turn")
			}
			sound(t, r)
		})
	}
}

// oneObject serves the same object under every key.
type oneObject struct {
	*memstore.Store
	key string
}

func (b oneObject) Get(ctx context.Context, _ string, r objectstore.Range) (io.ReadCloser, objectstore.Info, error) {
	return b.Store.Get(ctx, b.key, r)
}
