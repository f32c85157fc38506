package sim

import (
	"bytes"
	"context"
	"maps"
	"slices"

	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/tiering/objectstore"
)

func (r *run) roll(s step) string {
	call(r, r.admin.RollTopic, &v1.RollTopicRequest{Topic: s[1]})
	return ""
}

func (r *run) flush(step) string {
	r.command([]string{"tiering", "flush"})
	return ""
}

func (r *run) evict(s step) string {
	call(r, r.admin.UpdatePolicy,
		&v1.UpdatePolicyRequest{Name: s[1], Settings: &v1.PolicySettings{LocalRetentionMaxAge: parseAge("0s")}})
	return ""
}

func (r *run) sweep(step) string {
	call(r, r.admin.SweepBuckets, &v1.SweepBucketsRequest{})
	return ""
}

func (r *run) readObjects(b *world.Bucket) map[string][]byte {
	b.Heal()
	objects, err := b.Objects(r.newContext())
	r.must(err)
	return objects
}

// moveBucket follows the manual, and then deletes the old bucket.
func (r *run) moveBucket(step) string {
	to := r.world.Bucket(r.uniqueName("moved"))
	call(r, r.admin.SetTieringPaused, &v1.SetTieringPausedRequest{Paused: true})
	r.must(r.retry("move the bucket", func(ctx context.Context) error {
		for key, data := range r.readObjects(r.bucket) {
			_, err := to.Put(r.newContext(), key, objectstore.ContentOf(data), objectstore.PutOptions{})
			r.must(err)
		}
		res, err := r.admin.MoveBucket(ctx, &v1.MoveBucketRequest{From: r.bucket.URL, To: to.URL})
		if err == nil && !res.Moved {
			return errNotYet // an upload was still running
		}
		return err
	}))
	call(r, r.admin.SetTieringPaused, &v1.SetTieringPausedRequest{})
	r.bucket.Vanish()
	r.bucket = to
	for _, b := range r.cluster.Brokers() {
		b.Config.Bucket = to.URL
	}
	return ""
}

// source is the bucket of a lost cluster, and its content when that was lost.
type source struct {
	bucket  *world.Bucket
	objects map[string][]byte
}

// loseCluster flushes, writes some more, and cuts the power of all brokers.
func (r *run) loseCluster() {
	r.faults.Wait()
	r.flush(nil)
	r.model.Flush()
	for _, t := range r.model.Topics {
		r.sendWithKafka(t, r.newRecords(t, "k0", 1, true)...) // Kafka's offsets must not be reused
	}
	r.world.PowerLoss(r.cluster.Running()...)
	r.model.LoseDisks()
}

// restore continues the run in a new cluster. A fault of the old one lasts until it is lost.
func (r *run) restore(s step) string {
	r.loseCluster()
	from := source{r.bucket, r.readObjects(r.bucket)}
	r.sources = append(r.sources, from)
	r.must(r.client.Close(r.newContext()))
	r.startCluster(3)
	switch s[1] {
	case "used":
		own := r.create(model.Topic{Name: r.uniqueName("own"), Policy: "default"})
		own.Policy = "forever" // what the new cluster's default keeps
		r.send(own, r.newRecords(own, "k0", 8, false)...)
	case "compacting":
		call(r, r.admin.UpdatePolicy,
			&v1.UpdatePolicyRequest{Name: "default", Settings: &v1.PolicySettings{Compaction: new(true)}})
	case "expiring":
		call(r, r.admin.UpdatePolicy,
			&v1.UpdatePolicyRequest{Name: "default", Settings: &v1.PolicySettings{RetentionMaxAge: parseAge("15s")}})
	}
	r.command([]string{"restore", "--yes", "--from", from.bucket.URL})
	r.checkSurvivors()
	return ""
}

// checkSurvivors adopts the settings after a restore or a recovery, with which no topic may keep
// less, and finds out which records have survived.
func (r *run) checkSurvivors() {
	topics := call(r, r.admin.ListTopics, &v1.ListTopicsRequest{}).GetTopics()
	if len(topics) != len(r.model.Topics) || slices.ContainsFunc(topics, func(got *v1.Topic) bool {
		t := r.model.Topic(got.Name)
		return t == nil || t.Protected != got.DeletionProtection || t.Partitions != int(got.KafkaPartitions)
	}) {
		r.violate("topics", "the cluster has other topics than before: %v", topics)
	}
	policies := call(r, r.admin.ListPolicies, &v1.ListPoliciesRequest{}).GetPolicies()
	r.must(r.model.Apply(model.Change{}, func() {
		for _, p := range policies {
			r.model.Policies[p.Name] = toModelPolicy(p.Settings)
		}
		for _, got := range topics {
			t := r.model.Topic(got.Name)
			t.Policy, t.Overrides = got.Policy, model.Overrides{}
			for name, value := range got.Overrides {
				setOverride(t, name, value)
			}
		}
	}))
	for _, t := range r.model.Topics {
		r.consume(t)
	}
}

// adopt then deletes the source buckets, as the manual allows.
func (r *run) adopt(step) string {
	if len(r.sources) == 0 {
		return "nothing is in another cluster's bucket"
	}
	r.command([]string{"restore", "adopt"})
	r.checkSources()
	for _, s := range r.sources {
		s.bucket.Vanish()
	}
	r.sources = nil
	return ""
}

func (r *run) checkSources() {
	for _, s := range r.sources {
		if !maps.EqualFunc(s.objects, r.readObjects(s.bucket), bytes.Equal) {
			r.violate("source", "the source bucket %s has changed", s.bucket.URL)
		}
	}
}

// recoverCluster loses the disks of all brokers but one.
func (r *run) recoverCluster(s step) string {
	r.heal(nil)
	brokers, survivor := r.cluster.Running(), r.pickBroker(s[1])
	r.loseCluster()
	r.must(survivor.Recover(r.newContext(), "--yes").Err())
	for _, b := range brokers {
		if b != survivor {
			b.BlankDisks()
		}
	}
	r.cluster.Start()
	r.awaitRedundancy()
	r.checkSurvivors()
	return ""
}
