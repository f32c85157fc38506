package scale

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// countEarlyRolls returns the number of segments that were sealed for balance since a time. It also
// checks that none of them was young.
func (r *rig) countEarlyRolls(since time.Time) (n int) {
	r.t.Helper()
	for _, l := range r.loads {
		for _, s := range r.listSegments(l.topic.name) {
			sealed := s.GetSealTime().AsTime()
			if s.GetState() == v1.Segment_OPEN || s.GetSealReason() != "balance" || sealed.Before(since) {
				continue
			}
			n++
			if age := sealed.Sub(s.GetCreateTime().AsTime()); age < 20*time.Second {
				r.t.Errorf("segment %s was rolled early after %v, want at least 20s", s.GetId(), age)
			}
		}
	}
	return n
}

// findLastingPeak returns the highest load that two consecutive minutes reach. The random sizes of
// the records change a single minute by a few percent.
func findLastingPeak(byMinute []float64) (peak float64) {
	for i := 1; i < len(byMinute); i++ {
		peak = max(peak, min(byMinute[i-1], byMinute[i]))
	}
	return peak
}

// The busiest ranges have 97% of a broker's mean load, and three coordinators place them.
func TestSkewedLoadEvensOut(t *testing.T) {
	inv.Covers(t, "INV-Q4", "INV-Q5")
	skipIfShort(t)
	for _, c := range []struct {
		name  string
		kafka bool
		want  float64
	}{{"native", false, 1.2}, {"kafka", true, 1.25}} {
		t.Run(c.name, func(t *testing.T) {
			simulate(t, options{brokers: 12, founders: 3, shards: 3, kafka: c.kafka}, func(r *rig) {
				began := time.Now()
				r.addSkewedTopics(12, topic{ranges: 4, rate: 50, interval: 2500 * time.Millisecond})
				r.Sleep(3 * time.Minute)
				// A broker that the first moves leave just below the limit can cross it, until its
				// segments have rolled for age. They do so again in the last five minutes.
				var primaries, replicas []float64
				for range 8 {
					m := r.watch(time.Minute)
					primaries, replicas = append(primaries, m.writes.peak()), append(replicas, m.replicaWrites.peak())
				}
				late := r.countEarlyRolls(time.Now().Add(-5 * time.Minute))
				r.t.Logf("the busiest broker over the mean, by minute: %.2f as a primary, %.2f as a replica; "+
					"%d early rolls, %d in the last five minutes", primaries, replicas, r.countEarlyRolls(began), late)
				if findLastingPeak(primaries[2:]) > c.want || findLastingPeak(replicas) > 1.2 {
					r.t.Errorf("want at most %v as a primary, and 1.2 as a replica", c.want)
				}
				if findLastingPeak(primaries) > 1.25 {
					r.t.Error("want at most 1.25 as a primary before the segments have rolled for age")
				}
				if late > 0 {
					r.t.Error("want no early roll in the last five minutes")
				}
			})
		})
	}
}

func TestNewBrokersGetTheirShare(t *testing.T) {
	skipIfShort(t)
	for _, c := range []struct {
		name  string
		kafka bool
		want  time.Duration
	}{{"native", false, 35 * time.Second}, {"kafka", true, time.Minute}} {
		t.Run(c.name, func(t *testing.T) {
			simulate(t, options{kafka: c.kafka}, func(r *rig) {
				const ranges, window = 16, 5 * time.Second
				// A member reads from one broker, so even an ideal spread of eight members can
				// leave three of six brokers with 75% of their share.
				r.addTopic(topic{name: "t", ranges: ranges, rate: 50, interval: window / 2, members: ranges})
				// The first segments have just rolled, so only early rolls can reach the target.
				r.Sleep(90*time.Second + time.Duration(r.seed%3)*10*time.Second)
				began := time.Now()
				r.grow(3)
				for {
					m, took := r.watch(window), time.Since(began)
					writes, reads := m.writes.shareOfLast(3), m.reads.shareOfLast(3)
					r.t.Logf("after %v, the new brokers have %.0f%% of their share of writes, and %.0f%% of reads",
						took.Round(time.Second), 100*writes, 100*reads)
					if took > c.want {
						r.t.Fatalf("want 80%% of both within %v", c.want)
					}
					if min(writes, reads) >= 0.8 {
						break
					}
				}
				r.Sleep(90 * time.Second)
				m := r.watch(30 * time.Second)
				writes, reads, rolls := m.writes.shareOfLast(3), m.reads.shareOfLast(3), r.countEarlyRolls(began)
				r.t.Logf("later: %.0f%% of writes and %.0f%% of reads, after %d early rolls",
					100*writes, 100*reads, rolls)
				if writes < 0.8 || rolls > ranges {
					r.t.Error("want them to keep their share of writes, with at most one early roll for each range")
				}
			})
		})
	}
}
