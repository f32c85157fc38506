package ingest_test

import (
	"bytes"
	"encoding/base64"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

// BenchmarkLinesAgainstSDK writes the same 1 KiB records to one broker through the Go SDK and as
// HTTP lines, in turns, so that other load on the machine affects both alike. Each turn has four
// writers, which send 16 times 1,000 records.
func BenchmarkLinesAgainstSDK(b *testing.B) {
	const writers, requests, lines = 4, 16, 1000
	p := newTopic(b)
	random := rand.NewChaCha8([32]byte{})
	records, values := make([]client.Record, lines), make([][]byte, lines)
	for i := range records { // half of each value is random
		noise := make([]byte, 384)
		_, _ = random.Read(noise)
		values[i] = fmt.Appendf(nil, "%512d%s", i, base64.StdEncoding.EncodeToString(noise))
		records[i].Value = values[i]
	}
	body := string(bytes.Join(values, []byte("\n")))
	ways := []func(){
		func() {
			if err := p.client.Produce(b.Context(), "logs", records...); err != nil {
				b.Error(err)
			}
		},
		func() {
			if res := post(b, p.url, curlType, body); res.status != http.StatusOK {
				b.Errorf("got %+v, want status 200", res)
			}
		},
	}
	rates := make([][]float64, len(ways))
	for b.Loop() {
		for i, send := range ways {
			began := time.Now()
			var all sync.WaitGroup
			for range writers {
				all.Go(func() {
					for range requests {
						send()
					}
				})
			}
			all.Wait()
			rates[i] = append(rates[i], writers*requests*lines/time.Since(began).Seconds())
		}
	}
	median := func(v []float64) float64 { return slices.Sorted(slices.Values(v))[len(v)/2] }
	b.ReportMetric(median(rates[0]), "sdk-records/s")
	b.ReportMetric(median(rates[1]), "http-records/s")
	b.ReportMetric(median(rates[1])/median(rates[0]), "http/sdk")
}
