package conformance

import (
	"crypto/rand"
	"flag"
	"fmt"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/conformance/protocol"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

var runs = flag.Int("runs", 0, "rounds of TestThroughput; 0 skips it")

// TestThroughput reports what each SDK achieves with its defaults. The SDKs take turns within a
// round, so that a busy machine slows them alike.
func TestThroughput(t *testing.T) {
	if *runs == 0 {
		t.Skip("make benchsdk runs it")
	}
	const count = 200_000
	in := install(t)
	sdks, c := in.startNativeSDKs(t), startCluster(t, 1)
	pool := make([]byte, 4<<20) // larger than a batch, so that compression gains nothing
	_, _ = rand.Read(pool)
	ops := []string{"bench-produce", "bench-consume"}
	rates := map[string][]float64{}
	for round := range *runs {
		for _, s := range sdks {
			trial := newTrial(t, c, s)
			trial.topic = fmt.Sprint(s.name, round)
			trial.createTopic(1)
			for _, op := range ops {
				j := trial.start(op, job{Job: protocol.Job{Count: count}, next: each([]protocol.Record{{Value: pool}})})
				j.mustSucceed()
				rates[op+s.name] = append(rates[op+s.name], count*1024/1e6/j.took.Seconds())
			}
			_, err := c.client.Admin().DeleteTopic(t.Context(), &v1.DeleteTopicRequest{Name: trial.topic})
			check(t, err)
		}
	}
	median := func(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }
	for _, op := range ops {
		for _, s := range sdks {
			own := rates[op+s.name]
			var ratios []float64
			for round, rate := range own {
				ratios = append(ratios, rate/rates[op+"go"][round])
			}
			t.Logf("%s %-6s median %4.0f MB/s, %.2f of Go; rounds: %.0f", op, s.name, median(own), median(ratios), own)
		}
	}
}
