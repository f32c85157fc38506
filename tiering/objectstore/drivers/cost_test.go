package drivers_test

import (
	"net/http"
	"runtime"
	"strings"
	"testing"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/drivers"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest/azuretest"
)

type zeros struct{}

func (zeros) ReadAt(p []byte, _ int64) (int, error) {
	clear(p)
	return len(p), nil
}

// uploadSegments uploads a small and a full segment through a proxy to server, checks the memory
// that each takes, and returns the number of requests for each.
func uploadSegments(t *testing.T, server, url string) (requests []int) {
	p := objecttest.StartProxy(t, server)
	b, err := drivers.NewOpener().Open(t.Context(), strings.Replace(url, server, p.URL, 1))
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	for _, segment := range []struct {
		key  string
		size int64
	}{{"small", 1 << 20}, {"full", objectstore.MaxPut + 300_000}} {
		c, _ := objectstore.SumContent(t.Context(), zeros{}, 0, segment.size)
		p.Add(objecttest.Fault{Request: func(*http.Request) {}})
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, err := objectstore.Send(t.Context(), b, segment.key, c,
			objectstore.SendOptions{PutOptions: objectstore.PutOptions{IfAbsent: true}})
		runtime.ReadMemStats(&after)
		n, allocated := p.Heal(), after.TotalAlloc-before.TotalAlloc
		t.Logf("%s segment: %d requests, %d KiB allocated", segment.key, n, allocated>>10)
		if err != nil || n == 0 || allocated > 16<<20 {
			t.Errorf("want no error and at most 16 MiB: %v", err)
		}
		requests = append(requests, n)
	}
	return requests
}

func TestSegmentUploadCostsNoMoreThanOnS3(t *testing.T) {
	if testing.Short() {
		t.Skip("uploads full segments")
	}
	s3 := objecttest.StartGateway(t)
	s3.Environment(t)
	baseline := uploadSegments(t, s3.URL, s3.BucketURL(t))
	compare := func(t *testing.T, server, url string) {
		for i, n := range uploadSegments(t, server, url) {
			if n > baseline[i]+1 {
				t.Errorf("%d requests, but S3 takes %d", n, baseline[i])
			}
		}
	}
	t.Run("gs", func(t *testing.T) {
		g := objecttest.StartGCS(t)
		g.Environment(t)
		compare(t, g.URL, g.BucketURL(t))
	})
	t.Run("az", func(t *testing.T) {
		a := azuretest.Start(t)
		a.Environment(t)
		compare(t, a.URL, a.BucketURL(t))
	})
}
