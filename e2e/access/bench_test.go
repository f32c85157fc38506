package access

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
)

func quantile(values []float64, q float64) float64 {
	return slices.Sorted(slices.Values(values))[int(q*float64(len(values)-1))]
}

// BenchmarkPipelined alternates between an open cluster without keys and an enforcing one, on the
// same broker. Each iteration is one pair of runs with 1 KiB records.
func BenchmarkPipelined(b *testing.B) {
	c := startCluster(b, 1)
	clients := map[v1.AccessMode]*client.Client{
		v1.AccessMode_OPEN: c.sdk(""), v1.AccessMode_ENFORCE: c.sdk(c.addUser(tenant("shop"))),
	}
	order := []v1.AccessMode{v1.AccessMode_OPEN, v1.AccessMode_ENFORCE}
	records := slices.Repeat([]client.Record{{Value: make([]byte, 1<<10)}}, 64)
	var ratios []float64
	c.addTopics("shop.a")
	for b.Loop() {
		took := map[v1.AccessMode]float64{}
		for _, mode := range order {
			c.setMode(mode)
			began := time.Now()
			var writers sync.WaitGroup
			for range 16 {
				writers.Go(func() {
					for range 8 {
						if err := clients[mode].Produce(b.Context(), "shop.a", records...); err != nil {
							b.Error(err)
						}
					}
				})
			}
			writers.Wait()
			took[mode] = time.Since(began).Seconds()
		}
		ratios = append(ratios, took[v1.AccessMode_OPEN]/took[v1.AccessMode_ENFORCE])
		slices.Reverse(order)
	}
	for name, q := range map[string]float64{"p25": 0.25, "p50": 0.5, "p75": 0.75} {
		b.ReportMetric(quantile(ratios, q), "enforce/open-"+name)
	}
}

// BenchmarkNoisyUser compares one user's write latency while another sends at its limit of 2 MiB/s,
// and while that one sends ten times as much and ignores retry_delay. It also measures it alone.
func BenchmarkNoisyUser(b *testing.B) {
	const limit, size = 2 << 20, 64 << 10
	c := startCluster(b, 1)
	c.addTopics("shop.a", "noisy.a")
	limited := tenant("noisy")
	limited.Limits = &v1.UserLimits{WriteBytesPerSecond: limit}
	shop, noisyKey := c.as(c.addUser(tenant("shop")), 0), c.addUser(limited)
	c.http = c.http.Clone() // another connection
	noisy := c.as(noisyKey, 0)
	small, large := record("shop.a", string(make([]byte, 1<<10))), record("noisy.a", string(make([]byte, size)))
	latencies := map[int][]float64{}
	for b.Loop() {
		for _, factor := range []int{0, 1, 10} {
			ctx, stop := context.WithCancel(b.Context())
			var flood sync.WaitGroup
			flood.Go(func() {
				for tick := time.Tick(time.Second * size / time.Duration(max(1, factor)*limit)); factor > 0 && ctx.Err() == nil; <-tick {
					flood.Go(func() { _, _ = noisy.Produce(b.Context(), large) })
				}
			})
			for end := time.Now().Add(3 * time.Second); time.Now().Before(end); {
				began := time.Now()
				check(b, failure(shop.Produce(ctx, small)))
				latencies[factor] = append(latencies[factor], float64(time.Since(began).Microseconds()))
				check(b, pause.For(ctx, time.Millisecond))
			}
			stop()
			flood.Wait()
		}
	}
	for name, factor := range map[string]int{"alone": 0, "at-limit": 1, "tenfold": 10} {
		b.ReportMetric(quantile(latencies[factor], 0.99), "p99-µs-"+name)
	}
}

// BenchmarkRevocation measures the time from the start of DeleteUser until an idle stream has ended
// on each of three brokers.
func BenchmarkRevocation(b *testing.B) {
	c := startCluster(b, 3)
	c.addTopics("shop.a")
	var confirmed, ended []float64
	for b.Loop() {
		key := c.addUser(tenant("shop"))
		var streams sync.WaitGroup
		for i := range c.Brokers {
			stream, err := c.as(key, i).Subscribe(b.Context(), &v1.SubscribeRequest{Topic: "shop.a"})
			check(b, err)
			check(b, failure(stream.Receive()))
			streams.Go(func() {
				if failure(stream.Receive()) == nil {
					b.Error(errors.New("the stream continues"))
				}
			})
		}
		began := time.Now()
		asAdmin(c, caller.DeleteUser, &v1.DeleteUserRequest{Name: "shop"})
		confirmed = append(confirmed, time.Since(began).Seconds()*1000)
		streams.Wait()
		ended = append(ended, time.Since(began).Seconds()*1000)
	}
	b.ReportMetric(slices.Max(confirmed), "max-ms-confirmed")
	b.ReportMetric(slices.Max(ended), "max-ms-streams-ended")
}
