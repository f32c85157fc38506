package access

import (
	"bytes"
	"compress/gzip"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testhost"
)

// measured is a broker in a process of its own, so that its memory can be measured. It needs Linux.
type measured struct {
	*cluster
	pid int
}

func startProcess(b *testing.B) measured {
	c := newCluster(b, testcluster.NewProcesses(b, 1, testhost.Binary(b)))
	c.Start()
	c.addTopics("shop.a", "noisy.a")
	return measured{c, c.Brokers[0].Process.Cmd.Process.Pid}
}

// peakMemory returns the process's peak resident memory in MiB.
func (p measured) peakMemory() (mib float64) {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", p.pid))
	check(p.t, err)
	_, line, _ := strings.Cut(string(status), "VmHWM:")
	_, err = fmt.Sscan(line, &mib)
	check(p.t, err)
	return mib / 1024
}

// measureTenant writes and reads for some time, fails if a call does, and returns the latencies of
// the writes in µs.
func (p measured) measureTenant(key string, size int, d time.Duration) (latencies []float64) {
	shop, write, ctx := p.as(key, 0), record("shop.a", strings.Repeat("x", size)), p.t.Context()
	for end := time.Now().Add(d); time.Now().Before(end); {
		began := time.Now()
		check(p.t, failure(shop.Produce(ctx, write)))
		latencies = append(latencies, float64(time.Since(began).Microseconds()))
		check(p.t, failure(shop.ReadLast(ctx, &v1.ReadLastRequest{Topic: "shop.a", Count: 1})))
		check(p.t, pause.For(ctx, 5*time.Millisecond))
	}
	return latencies
}

// hold sends a request that announces size bytes, and keeps its connection open for some time
// without reading.
func (p measured) hold(ctx context.Context, path, header string, size int, body []byte, d time.Duration) {
	conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", p.Brokers[0].API)
	if err != nil {
		return
	}
	defer func() { _ = conn.Close() }()
	_, _ = fmt.Fprintf(conn, "POST %s HTTP/1.1\r\nHost: localhost\r\n%sContent-Type: application/json\r\n"+
		"Content-Length: %d\r\n\r\n%s", path, header, size, body) // the broker may refuse it at once
	_ = pause.For(ctx, d)
}

// BenchmarkGuestFlood runs 1,000 callers without a credential, each of which sends an oversized, a
// compressed or a stalled request every five seconds, over all routes. A second broker has the same
// tenant and no flood, because the tenant's own records take memory too.
func BenchmarkGuestFlood(b *testing.B) {
	const callers, interval = 1000, 5 * time.Second
	p, control := startProcess(b), startProcess(b)
	key, controlKey, paths := p.addUser(tenant("shop")), control.addUser(tenant("shop")), listPostPaths()
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	check(b, failure(w.Write(make([]byte, 3<<20))))
	check(b, w.Close())
	filler := bytes.Repeat([]byte(" "), 16<<10)
	var alone, flooded []float64
	for b.Loop() {
		ctx, stop := context.WithCancel(b.Context())
		var flood sync.WaitGroup
		for i := range callers {
			flood.Go(func() {
				_ = pause.For(ctx, interval*time.Duration(i)/callers)
				for n := i; ctx.Err() == nil; n++ {
					switch path := paths[n/3%len(paths)]; n % 3 {
					case 0:
						p.hold(ctx, path, "", 100<<20, filler, interval)
					case 1:
						p.hold(ctx, path, "Content-Encoding: gzip\r\n", packed.Len(), packed.Bytes(), interval)
					default:
						p.hold(ctx, path, "", 4000, filler[:1], interval)
					}
				}
			})
		}
		flooded = append(flooded, p.measureTenant(key, 1<<10, 3*interval)...)
		stop()
		flood.Wait()
		alone = append(alone, control.measureTenant(controlKey, 1<<10, 3*interval)...)
	}
	p.awaitReserved("", func(n float64) bool { return n == 0 })
	b.ReportMetric(p.peakMemory()-control.peakMemory(), "extra-MiB")
	b.ReportMetric(quantile(alone, 0.99), "p99-µs-alone")
	b.ReportMetric(quantile(flooded, 0.99), "p99-µs-flooded")
}

// BenchmarkStalledTenant fails if a tenant's call fails while another one, without limits, stalls
// 100 large reads and 100 large writes.
func BenchmarkStalledTenant(b *testing.B) {
	p := startProcess(b)
	key, noisy := p.addUser(tenant("shop")), p.addUser(tenant("noisy"))
	for range 20 {
		asAdmin(p.cluster, caller.Produce, record("noisy.a", strings.Repeat("x", 500<<10)))
	}
	header, read := "Authorization: Bearer "+noisy+"\r\n", []byte(`{"topic": "noisy.a", "maxBytes": 8388608}`)
	for b.Loop() {
		ctx, stop := context.WithCancel(b.Context())
		var stalled sync.WaitGroup
		for range 100 {
			stalled.Go(func() { p.hold(ctx, api.FetchServiceFetchProcedure, header, len(read), read, time.Hour) })
			stalled.Go(func() { p.hold(ctx, api.ProduceServiceProduceProcedure, header, 8<<20, read, time.Hour) })
		}
		b.ReportMetric(float64(2*len(p.measureTenant(key, 500<<10, 10*time.Second))), "calls")
		b.ReportMetric(p.metric("malachi_admission_reserved_bytes", "")/(1<<20), "stalled-MiB")
		stop()
		stalled.Wait()
	}
	b.ReportMetric(p.peakMemory(), "peak-MiB")
}

type countingReader struct {
	io.Reader
	total *atomic.Int64
}

func (r countingReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	r.total.Add(int64(n))
	return n, err
}

// BenchmarkLargeIngestion posts 20 bodies of 63 MiB at once, without Expect, and repeats those that
// get 429.
func BenchmarkLargeIngestion(b *testing.B) {
	const senders = 20
	p := startProcess(b)
	line := "2026-01-03 10:00:00 INFO request " + strings.Repeat("x", 94) + "\n"
	body := strings.Repeat(line, 63<<20/len(line))
	sender := bearer{&http.Transport{}, p.addUser(tenant("shop"))}
	var sent atomic.Int64
	post := func() (status int, _ error) {
		req, err := http.NewRequestWithContext(b.Context(), http.MethodPost,
			p.Brokers[0].URL()+"/v1/topics/shop.a/records", countingReader{strings.NewReader(body), &sent})
		if err != nil {
			return 0, err
		}
		req.ContentLength = int64(len(body))
		res, err := sender.RoundTrip(req)
		if err != nil {
			return 0, err
		}
		return res.StatusCode, res.Body.Close()
	}
	for b.Loop() {
		var posting sync.WaitGroup
		for range senders {
			posting.Go(func() {
				status, err := post()
				for status == http.StatusTooManyRequests && pause.For(b.Context(), time.Second) == nil {
					status, err = post()
				}
				if status != http.StatusOK {
					b.Errorf("status %d: %v", status, err)
				}
			})
		}
		posting.Wait()
	}
	b.ReportMetric(float64(sent.Load())/float64(b.N*senders*len(body)), "sent/stored")
	b.ReportMetric(p.peakMemory(), "peak-MiB")
}
