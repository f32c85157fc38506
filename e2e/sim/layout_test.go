package sim

import (
	"slices"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func (r *run) setRanges(s step) string {
	t := r.pickTopic(s[1], isElastic)
	if t == nil {
		return allPartitioned
	}
	call(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{Name: t.Name, Ranges: new(int32(number(s[2])))})
	return ""
}

// splitRange splits one range, so that the ranges can differ in depth, and can merge it again.
func (r *run) splitRange(s step) string {
	t := r.pickTopic(s[1], isElastic)
	if t == nil {
		return allPartitioned
	}
	active := slices.DeleteFunc(r.describe(t).Ranges, func(g *v1.Range) bool { return g.State != v1.Range_ACTIVE })
	if len(active) == 0 {
		return "the ranges are changing"
	}
	parent := active[number(s[2])%len(active)].Id
	split, err := try(r, r.admin.SplitRange, &v1.SplitRangeRequest{Topic: t.Name, Range: parent})
	if err == nil && s[3] == "merge" {
		r.send(t, r.newRecords(t, "k0", len(keys), model.Native)...)
		siblings := []string{split.Ranges[0].Id, split.Ranges[1].Id}
		_, err = try(r, r.admin.MergeRanges, &v1.MergeRangesRequest{Topic: t.Name, Ranges: siblings})
	}
	mayBeOvertaken := r.limits["split-after-seconds"] > 0 && mayResize(t)
	if err != nil && mayBeOvertaken && client.AsError("", err).Reason == v1.Reason_CONFLICT {
		return "an automatic change came first"
	}
	r.must(err)
	return ""
}

// setPartitions makes a topic elastic if it cannot grow to the number.
func (r *run) setPartitions(s step) string {
	t, n := r.model.Topic(s[1]), number(s[2])
	if n <= t.Partitions {
		n = 0
	}
	if n == 0 {
		r.finishCalls()
		r.finishOwn("kafka") // that follower needs partitions
	}
	switch {
	case n == t.Partitions:
		return "the topic is elastic"
	case s[3] == "kafka" && n > 0 && isPartitioned(t) && !t.Effective().Compacts: // which needs consent
		r.addPartitionsWithKafka(t.Name, int32(n))
	case n == 0:
		unfinished := call(r, r.client.Transactions().ListTransactions, &v1.ListTransactionsRequest{}).GetTransactions()
		_, err := try(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{
			Name: t.Name, KafkaPartitions: new(int32(0)), Accept: []string{"changed-offsets"},
		})
		r.must(t.CheckElastic(r.isRefused(err), len(unfinished)))
		if err != nil {
			return "a transaction is unfinished"
		}
	default:
		_, err := try(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{
			Name: t.Name, KafkaPartitions: new(int32(n)), Accept: []string{"moved-keys"},
		})
		if t.Transactional && isElastic(t) && r.isRefused(err) {
			return "a transaction was abandoned in the topic"
		}
		r.must(err)
	}
	r.awaitLayout()
	t.SetLayout(n, t.Murmur2)
	if t.Name == "busy" {
		for _, record := range r.inFlight {
			record.Straddle()
		}
	}
	return ""
}

func (r *run) setPartitioner(s step) string {
	t := r.pickTopic(s[1], isPartitioned)
	if t == nil {
		return allElastic
	}
	call(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{
		Name: t.Name, Partitioner: &s[2], Accept: []string{"moved-keys"},
	})
	r.awaitLayout()
	t.SetLayout(t.Partitions, s[2] == "murmur2")
	return ""
}

// awaitLayout lets the other brokers apply a change that moves keys. Until then, they still place a
// key as before, and the model would expect such a record to stay in order with later ones.
func (r *run) awaitLayout() { r.world.Sleep(10 * time.Millisecond) }
