package scale

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// thresholdRate is the split threshold in MB/s.
const thresholdRate = splitThreshold / megabyte

func (r *rig) describe(topic string) *v1.Topic {
	r.t.Helper()
	return call(r, r.Client.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: topic}).GetTopic()
}

// awaitDelivery stops a load with one group, and checks that the group gets every record once.
func (r *rig) awaitDelivery(l *load) {
	r.t.Helper()
	l.stop()
	r.timeUntil("the group to catch up", time.Second, world.Patience, func() bool {
		return l.delivered.Load() >= l.sent.Load()
	})
	if got, want := l.delivered.Load(), l.sent.Load(); got != want {
		r.t.Errorf("the group got %d records, want %d", got, want)
	}
}

// At three times the threshold, a segment fills in less than three seconds.
func TestBurstSplitsByTwoLevelsAndMergesAgain(t *testing.T) {
	inv.Covers(t, "INV-Q7", "INV-Q8")
	skipIfShort(t)
	simulate(t, options{}, func(r *rig) {
		l := r.addTopic(topic{name: "t", slices: 8, rate: thresholdRate / 3, interval: time.Second, members: 1})
		hot := r.addTopic(topic{name: "hot", rate: 1.5 * thresholdRate, interval: time.Second})
		// A new cluster spreads its leaders after half a minute, and a new coordinator starts over.
		r.Sleep(40*time.Second + time.Duration(r.seed%5)*time.Second)
		l.setRate(3 * thresholdRate)
		took := r.timeUntil("four ranges", time.Second, 75*time.Second, func() bool {
			return r.describe("t").GetActiveRanges() == 4
		})
		r.t.Logf("no range exceeded the threshold after %v", took.Round(time.Second))
		if took < 55*time.Second {
			r.t.Errorf("got a split after %v, want a minute of traffic first", took)
		}
		const want = "Last automatic resize: 1 to 4 ranges"
		out := r.RunCommand(r.ctx, "topic", "describe", "t").Stdout
		if !strings.Contains(out, want) || !strings.Contains(out, "above split_bytes_per_second") {
			r.t.Errorf("topic describe printed\n%s\nwant %q, with the reason", out, want)
		}
		if n := r.describe("hot").GetActiveRanges(); n != 1 {
			r.t.Errorf("got %d ranges for one key, want 1", n)
		}
		hot.stop()

		// Someone asks for two ranges, and the burst ends. A day would take too much CPU time.
		call(r, r.Client.Admin().UpdateTopic, &v1.UpdateTopicRequest{Name: "t", MinRanges: new(int32(2))})
		call(r, r.Client.Admin().UpdatePolicy, &v1.UpdatePolicyRequest{Settings: &v1.PolicySettings{
			MergeAfter: &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(time.Minute)}},
		}})
		l.setRate(thresholdRate / 50)
		took = r.timeUntil("two ranges", 5*time.Second, 5*time.Minute, func() bool {
			return r.describe("t").GetActiveRanges() == 2
		})
		last := r.describe("t").GetLastAutomaticResize()
		if took < time.Minute || last.GetCause() != v1.AutomaticResize_QUIET {
			r.t.Errorf("got %v after %v, want a merge after at least a minute of quiet", last, took)
		}
		r.awaitDelivery(l)
	})
}

// One member is exactly as fast as the producer, and starts with a backlog of a minute.
func TestGroupThatFallsBehindGetsARangeForEachMember(t *testing.T) {
	inv.Covers(t, "INV-Q8")
	skipIfShort(t)
	simulate(t, options{}, func(r *rig) {
		spec := topic{name: "jobs", slices: 8, keys: 50, rate: 1, interval: 2 * time.Second, work: time.Second / 4}
		jobs := r.addTopic(spec)
		spec.name, spec.work, spec.members = "fast", 0, 4
		r.addTopic(spec)
		r.Sleep(time.Minute)
		jobs.addMembers(8)
		took := r.timeUntil("all members to work", 5*time.Second, 3*time.Minute, func() bool {
			return slices.Min(jobs.takeProcessed()) > 0
		})
		r.t.Logf("all members worked after %v", took.Round(time.Second))
		last := r.describe("jobs").GetLastAutomaticResize()
		if last.GetCause() != v1.AutomaticResize_CONSUMERS || last.GetRangesAfter() != 8 ||
			!strings.Contains(last.GetReason(), "group jobs") {
			r.t.Errorf("got %v, want 8 ranges for the group jobs", last)
		}
		if n := r.describe("fast").GetActiveRanges(); n != 1 {
			r.t.Errorf("got %d ranges for a group that keeps up, want 1", n)
		}
		r.awaitDelivery(jobs)
	})
}
