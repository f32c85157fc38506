//go:build linux

package drill

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// BenchmarkCompaction times a pass over keys of which every tenth is written twice, so that every
// segment is rewritten. It runs on one broker process, and needs Linux. Use -benchtime 1x.
func BenchmarkCompaction(b *testing.B) {
	for _, keys := range []int{1_000_000, 10_000_000} {
		b.Run(fmt.Sprint("keys/", keys), func(b *testing.B) {
			c := startFilledTable(b, keys)
			before, peak := readResidentBytes(c.Brokers[0]), 0
			took := timePass(b, c.Client(), func() {
				peak = max(peak, readResidentBytes(c.Brokers[0]))
				_ = pause.For(b.Context(), 20*time.Millisecond)
			})
			b.ReportMetric(float64(took.Nanoseconds())/float64(keys), "ns/key")
			b.ReportMetric(float64(peak-before)/(1<<20), "extra-MiB")
		})
	}
	b.Run("writes", func(b *testing.B) {
		c := startFilledTable(b, 2_000_000)
		s := c.Client()
		var latencies []float64
		write := func() {
			began := time.Now()
			if err := s.Produce(b.Context(), topic, client.Record{Value: make([]byte, 100)}); err != nil {
				b.Error(err)
			}
			latencies = append(latencies, time.Since(began).Seconds())
		}
		takeP99 := func() float64 {
			defer func() { latencies = nil }()
			return slices.Sorted(slices.Values(latencies))[len(latencies)*99/100]
		}
		took := timePass(b, s, write)
		during := takeP99()
		for began := time.Now(); time.Since(began) < took; {
			write()
		}
		b.ReportMetric(during/takeP99(), "p99-during/after")
	})
}

func startFilledTable(b *testing.B, keys int) *testcluster.Cluster {
	c := testcluster.NewProcesses(b, 1, testhost.Binary(b))
	c.Brokers[0].Bucket = "dir:" + b.TempDir()
	b.Cleanup(c.Brokers[0].Kill) // before the directory is removed
	c.Start()
	s, settings := c.Client(), &v1.PolicySettings{Compaction: new(true), MaxRanges: new(int32(1))}
	testcluster.Call(b, s.Admin().UpdatePolicy, &v1.UpdatePolicyRequest{Settings: settings})
	testcluster.Call(b, s.Admin().CreateTopic, &v1.CreateTopicRequest{Name: topic, InitialRanges: 1, Nonce: "n"})
	for i := range keys / 10 * 11 {
		r := client.Record{Key: []byte(strconv.Itoa(i - (i+1)/11)), Value: fmt.Appendf(nil, "%040d", i)}
		if err := s.ProduceAsync(b.Context(), topic, r, nil); err != nil {
			b.Fatal(err)
		}
	}
	if err := s.Flush(b.Context()); err != nil {
		b.Fatal(err)
	}
	c.Brokers[0].Stop() // so that the pass cannot reuse the memory of the writes
	c.Brokers[0].Start()
	return c
}

// timePass calls during repeatedly while a pass runs. It excludes the seals and uploads before it.
func timePass(b *testing.B, s *client.Client, during func()) time.Duration {
	getStatus := func() *v1.GetCompactionResponse {
		return testcluster.Call(b, s.Compaction().GetCompaction, &v1.GetCompactionRequest{Topic: topic})
	}
	testcluster.Call(b, s.Compaction().CompactTopic, &v1.CompactTopicRequest{Topic: topic})
	testwait.Until(b, "the pass runs", func() bool { return getStatus().GetProgress() != nil })
	ctx, stop := context.WithCancel(b.Context())
	var loop sync.WaitGroup
	defer loop.Wait()
	defer stop()
	loop.Go(func() {
		for ctx.Err() == nil {
			during()
		}
	})
	began := time.Now()
	testwait.Until(b, "the pass is done", func() bool { return !getStatus().GetPassRequested() })
	return time.Since(began)
}

func readResidentBytes(b *testcluster.Broker) int {
	var size, resident int
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/statm", b.Process.Cmd.Process.Pid))
	_, _ = fmt.Sscan(string(text), &size, &resident)
	return resident * os.Getpagesize()
}
