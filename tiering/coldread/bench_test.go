package coldread

import (
	"context"
	"fmt"
	"io"
	"testing"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/drivers"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

// The two benchmarks read the same eight segments of 64 MiB: their ratio is what a sequential
// reader gets of the bucket's own speed. In memory there is a store that takes 20 ms to answer and
// then copies; over S3 there is a server of its own. In the cloud, the store in memory takes 50 ms
// and sends 50 MB/s per connection, and the segments have 250 MiB.

type pacedBucket struct{ objectstore.Bucket }

func (p pacedBucket) Get(
	ctx context.Context,
	key string,
	r objectstore.Range,
) (io.ReadCloser, objectstore.Info, error) {
	body, info, err := p.Bucket.Get(ctx, key, r)
	return &pacedBody{body, time.Now()}, info, err
}

type pacedBody struct {
	io.ReadCloser
	due time.Time
}

func (p *pacedBody) Read(b []byte) (int, error) {
	n, err := p.ReadCloser.Read(b)
	p.due = p.due.Add(time.Duration(n) * time.Second / 50e6)
	<-time.After(time.Until(p.due))
	return n, err
}

func benchSegments(b *testing.B, name string) (objectstore.Bucket, []*made) {
	b.Helper()
	var s objectstore.Bucket = memstore.New(memstore.Config{Latency: 20 * time.Millisecond})
	if name == "s3" {
		g := objecttest.StartGateway(b)
		b.Setenv("AWS_ACCESS_KEY_ID", g.Access)
		b.Setenv("AWS_SECRET_ACCESS_KEY", g.Secret)
		o, err := drivers.NewOpener().Open(b.Context(),
			fmt.Sprintf("s3://%s?region=%s&path_style=true&endpoint=%s", g.Bucket(b), g.Region, g.URL))
		if err != nil {
			b.Fatal(err)
		}
		b.Cleanup(func() { _ = o.Close() })
		s = o
	}
	batches := 1 << 10
	if name == "cloud" {
		s, batches = pacedBucket{memstore.New(memstore.Config{Latency: 50 * time.Millisecond, MaxBytes: 2 << 30})}, 4000
	}
	var segs []*made
	base := storage.Offset(0)
	for i := range 8 {
		m := build(b, spec{seq: uint32(i), base: base, sizes: repeat(64<<10, batches), fill: byte(i)})
		base = m.End.Next()
		segs = append(segs, m)
	}
	put(b, s, segs...)
	return s, segs
}

func repeat(size, n int) []int {
	out := make([]int, n)
	for i := range out {
		out[i] = size
	}
	return out
}

func overStores(b *testing.B, f func(b *testing.B, s objectstore.Bucket, segs []*made)) {
	for _, name := range []string{"memory", "s3", "cloud"} {
		b.Run(name, func(b *testing.B) {
			s, segs := benchSegments(b, name)
			b.SetBytes(8 * segs[0].Bytes)
			f(b, s, segs)
		})
	}
}

func BenchmarkBucketStream(b *testing.B) {
	overStores(b, func(b *testing.B, s objectstore.Bucket, segs []*made) {
		buf := make([]byte, 1<<20)
		for b.Loop() {
			for _, m := range segs {
				body, _, err := s.Get(b.Context(), m.Key, objectstore.Whole)
				if err != nil {
					b.Fatal(err)
				}
				if _, err := io.CopyBuffer(struct{ io.Writer }{io.Discard}, body, buf); err != nil {
					b.Fatal(err)
				}
				_ = body.Close()
			}
		}
	})
}

func BenchmarkSequentialRead(b *testing.B) {
	overStores(b, func(b *testing.B, s objectstore.Bucket, segs []*made) {
		page := make([]byte, 8<<20)
		gets, fetched := int64(0), int64(0)
		r, _ := start(b, Config{}, s) // its cache holds half of what is read: nothing is found there twice
		before := r.Stats()
		for b.Loop() {
			for i, m := range segs {
				for at := m.Base; m.End.Holds(at); {
					got, err := r.Read(b.Context(), m.Object, at, m.End, 4<<20, func(n int) []byte { return page[:n] })
					if err != nil {
						b.Fatal(err)
					}
					at = got[len(got)-1].Header.End().Next()
					if pace, near := r.NearEnd(m.Object, at); near && i+1 < len(segs) {
						r.Prefetch(segs[i+1].Object, pace)
					}
				}
			}
			st := r.Stats()
			gets, fetched, before = st.Gets-before.Gets, st.Fetched-before.Fetched, st
		}
		b.ReportMetric(float64(gets)/(float64(8*segs[0].Bytes)/(1<<30)), "GETs/GiB")
		b.ReportMetric(float64(fetched)/float64(8*segs[0].Bytes), "fetched/read")
	})
}
