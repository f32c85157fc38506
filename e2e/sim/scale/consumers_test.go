package scale

import (
	"testing"
	"time"
)

// If one broker served them all, it would have three times the mean.
func TestReadersOfOneTopicUseSeveralBrokers(t *testing.T) {
	skipIfShort(t)
	simulate(t, options{}, func(r *rig) {
		r.addTopic(topic{name: "t", ranges: 4, rate: 5, readers: 30})
		r.Sleep(15 * time.Second)
		reads := r.watch(10 * time.Second).reads
		r.t.Logf("reads of %.0f MB", reads)
		if reads.peak() > 2.6 {
			r.t.Errorf("the busiest broker serves %.2f times the mean, want at most 2.6", reads.peak())
		}
	})
}

func TestMembersOfAGroupUseAllBrokersEqually(t *testing.T) {
	skipIfShort(t)
	simulate(t, options{}, func(r *rig) {
		r.addTopic(topic{name: "t", ranges: 32, rate: 30, members: 3})
		r.Sleep(15 * time.Second)
		reads := r.watch(10 * time.Second).reads
		r.t.Logf("reads of %.0f MB", reads)
		if reads.peak() > 1.25 {
			r.t.Errorf("the busiest broker serves %.2f times the mean, want at most 1.25", reads.peak())
		}
	})
}
