package broker_test

import (
	"crypto/rand"
	"fmt"
	mathrand "math/rand/v2"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
)

// BenchmarkKeyIndex runs on three broker processes. The operations that it compares alternate, and
// it reports medians. Use -benchtime 1x.
func BenchmarkKeyIndex(b *testing.B) {
	cluster := testcluster.NewProcesses(b, 3, testhost.Binary(b))
	cluster.Start()
	c, topics := cluster.Client(), 0
	newTopic := func(b *testing.B, indexed bool) *filterHistory {
		topics++
		h := &filterHistory{t: b, c: c, topic: fmt.Sprint("t", topics)}
		h.check(c.Admin().CreatePolicy(b.Context(), &v1.CreatePolicyRequest{
			Name: h.topic, Settings: &v1.PolicySettings{KeyIndex: &indexed, MaxRanges: new(int32(1))},
		}))
		h.check(c.Admin().CreateTopic(b.Context(), &v1.CreateTopicRequest{Name: h.topic, Policy: h.topic}))
		return h
	}
	median := func(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }
	for _, records := range []int{10_000, 10_000_000} {
		b.Run(fmt.Sprint("get/", records), func(b *testing.B) {
			h := newTopic(b, true)
			h.writeUniqueKeys(0, records, 40)
			h.awaitKeyIndex()
			var writes, gets []float64
			for range 2000 {
				began := time.Now()
				h.check(nil, c.Produce(b.Context(), h.topic, client.Record{Key: []byte("k"), Value: make([]byte, 40)}))
				writes, began = append(writes, time.Since(began).Seconds()), time.Now()
				if _, found, err := c.Get(b.Context(), h.topic, fmt.Append(nil, mathrand.IntN(records))); !found {
					b.Fatal("the key was not found:", err)
				}
				gets = append(gets, time.Since(began).Seconds())
			}
			b.ReportMetric(1000*median(gets), "ms/get")
			b.ReportMetric(median(gets)/median(writes), "get/write")
		})
	}
	for size, records := range map[int]int{100: 600_000, 1024: 150_000} {
		b.Run(fmt.Sprint("write/", size), func(b *testing.B) {
			on, off := newTopic(b, true), newTopic(b, false)
			var ratios []float64
			for i := range 7 {
				ratios = append(ratios,
					off.writeUniqueKeys(i*records, records, size)/on.writeUniqueKeys(i*records, records, size))
				on.awaitKeyIndex()
			}
			b.Logf("%.2f", ratios)
			b.ReportMetric(median(ratios), "on/off")
		})
	}
}

// writeUniqueKeys writes records with random values, and returns the seconds that it took.
func (h *filterHistory) writeUniqueKeys(first, n, valueBytes int) float64 {
	values := make([]byte, 4<<20)
	h.check(rand.Read(values))
	ctx, began := h.t.Context(), time.Now()
	for i := first; i < first+n; i++ {
		value := values[i*valueBytes%(len(values)-valueBytes):][:valueBytes]
		if err := h.c.ProduceAsync(
			ctx,
			h.topic,
			client.Record{Key: []byte(strconv.Itoa(i)), Value: value},
			nil,
		); err != nil {
			h.t.Fatal(err)
		}
	}
	h.check(nil, h.c.Flush(ctx))
	return time.Since(began).Seconds()
}
