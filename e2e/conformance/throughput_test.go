package conformance

import (
	"crypto/rand"
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/conformance/protocol"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

var (
	runs         = flag.Int("runs", 0, "rounds of TestThroughput; 0 skips it")
	benchRecords = flag.Int("records", 200_000, "records per job of TestThroughput")
	baseline     = flag.String("baseline", "", "directory with node.js, adapter.py and venv of a version to compare")
)

// TestThroughput reports what each SDK achieves with its defaults. The SDKs take turns within a
// round, so that a busy machine slows them alike.
func TestThroughput(t *testing.T) {
	if *runs == 0 {
		t.Skip("make benchsdk runs it")
	}
	count := *benchRecords
	in := install(t)
	sdks, c := in.startNativeSDKs(t), startCluster(t, 1)
	if old := (installation{*baseline}); old.dir != "" {
		sdks = append(sdks,
			sdk{name: "node-baseline", protocol: "connect", jobs: old.startAdapter(t, "node", "node.js")},
			sdk{name: "python-baseline", jobs: old.startAdapter(t, "venv/bin/python", "adapter.py")},
		)
	}
	pool := make([]byte, 4<<20) // larger than a batch, so that compression gains nothing
	_, _ = rand.Read(pool)
	ops := []string{"bench-produce", "bench-consume", "bench-group"}
	rates := map[string][]float64{}
	for round := range *runs {
		for i := range sdks {
			s := sdks[(i+round)%len(sdks)]
			trial := newTrial(t, c, s)
			trial.topic = fmt.Sprint(s.name, round)
			trial.createTopic(1)
			for _, op := range ops {
				if op == "bench-group" && s.name == "go" { // its adapter has no such job
					continue
				}
				j := trial.start(op, job{Job: protocol.Job{Count: count}, next: each([]protocol.Record{{Value: pool}})})
				j.mustSucceed()
				rates[op+s.name] = append(rates[op+s.name], float64(count)*1024/1e6/j.took.Seconds())
			}
			_, err := c.client.Admin().DeleteTopic(t.Context(), &v1.DeleteTopicRequest{Name: trial.topic})
			check(t, err)
		}
	}
	for _, op := range ops {
		for _, s := range sdks {
			own := rates[op+s.name]
			if own == nil {
				continue
			}
			line := fmt.Sprintf("%s %-15s median %4.0f MB/s", op, s.name, median(own))
			for _, other := range []string{"go", s.name + "-baseline", strings.TrimSuffix(s.name, "-async")} {
				var ratios []float64
				for round, rate := range rates[op+other] {
					ratios = append(ratios, own[round]/rate)
				}
				if ratios != nil && other != s.name {
					line += fmt.Sprintf(", %.2f of %s", median(ratios), other)
				}
			}
			t.Logf("%s; rounds: %.0f", line, own)
		}
	}
}

func median(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }
