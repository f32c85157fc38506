package sim

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/tiering/objectstore"
)

func (r *run) roll(s step) string {
	call(r, r.admin.RollTopic, &v1.RollTopicRequest{Topic: s[1]})
	return ""
}

// flush leaves out the topics whose policy is deleted.
func (r *run) flush(step) string {
	if slices.ContainsFunc(r.model.Topics, func(t *model.Topic) bool { return !t.HasPolicy() }) {
		r.command(bucketTime, []string{"tiering", "flush"}, exitPartly)
	} else {
		r.command(bucketTime, []string{"tiering", "flush"})
	}
	return ""
}

func (r *run) flushTopic(t *model.Topic) { r.command(bucketTime, []string{"tiering", "flush", t.Name}) }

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

func (r *run) putObject(b *world.Bucket, key string, data []byte) {
	_, err := b.Put(r.newContext(), key, objectstore.ContentOf(data), objectstore.PutOptions{})
	r.must(err)
}

// moveBucket follows the manual, and then deletes the old bucket.
func (r *run) moveBucket(step) string {
	to := r.world.Bucket(r.uniqueName("moved"))
	r.pauseTiering(true)
	r.must(r.retry("move the bucket", commandTime, func(ctx context.Context) error {
		for key, data := range r.readObjects(r.bucket) {
			r.putObject(to, key, data)
		}
		res, err := r.admin.MoveBucket(ctx, &v1.MoveBucketRequest{From: r.bucket.URL, To: to.URL})
		if err == nil && !res.Moved {
			return errNotYet // an upload was still running
		}
		return err
	}))
	r.pauseTiering(false)
	r.bucket.Vanish()
	r.bucket = to
	for _, b := range r.cluster.Brokers() {
		b.Config.Bucket = to.URL
	}
	return ""
}

// listBuckets returns the buckets that the cluster writes to.
func (r *run) listBuckets() []*world.Bucket {
	if r.policyBucket == nil {
		return []*world.Bucket{r.bucket}
	}
	return []*world.Bucket{r.bucket, r.policyBucket}
}

// findBucket returns the bucket that a topic's policy names.
func (r *run) findBucket(t *model.Topic) *world.Bucket {
	policy := call(r, r.admin.DescribePolicy, &v1.DescribePolicyRequest{Name: t.Policy}).Policy
	if policy.Settings.GetTieringBucket() != "" {
		return r.policyBucket
	}
	return r.bucket
}

func (r *run) setPolicyBucket(s step) string {
	req := &v1.UpdatePolicyRequest{Name: s[1], Unset: []string{"tiering_bucket"}}
	if s[2] == "own" {
		r.policyBucket = cmp.Or(r.policyBucket, r.world.Bucket(r.uniqueName("policy")))
		req.Settings, req.Unset = &v1.PolicySettings{TieringBucket: &r.policyBucket.URL}, nil
	}
	call(r, r.admin.UpdatePolicy, req)
	return ""
}

// object is the stored copy of a segment.
type object struct {
	*world.Bucket
	key     string
	data    []byte
	segment *v1.Segment
}

// freezeObjects flushes, pauses tiering so that no more is evicted, and lists a topic's objects.
func (r *run) freezeObjects(t *model.Topic) (all []object) {
	r.heal(nil)
	r.flush(nil)
	r.pauseTiering(true)
	r.world.Sleep(time.Second)
	r.expectedErrors = append(r.expectedErrors, "an object is damaged")
	buckets := r.listBuckets()
	for _, s := range r.sources {
		buckets = append(buckets, s.bucket)
	}
	segments := call(r, r.admin.ListSegments, &v1.ListSegmentsRequest{Topic: t.Name}).GetSegments()
	for _, b := range buckets {
		objects := r.readObjects(b)
		for _, s := range segments {
			if data, found := objects[s.GetObject().GetKey()]; found && bytes.Contains(data, []byte(model.IDHeader)) {
				all = append(all, object{b, s.Object.Key, data, s})
			}
		}
	}
	return all
}

func (r *run) pauseTiering(paused bool) {
	call(r, r.admin.SetTieringPaused, &v1.SetTieringPausedRequest{Paused: paused})
}

func (o object) isOnlyCopy() bool { return o.segment.CopiesWanted == 0 || len(o.segment.Replicas) == 0 }

// corruptObjects changes a record in each object of a topic, unnoticed by the store. A consumer may
// then fail only for lack of another copy. The step then copies the objects back.
func (r *run) corruptObjects(s step) string {
	t := r.model.Topic(s[1])
	r.send(t, r.newRecords(t, "k0", 1, model.Native)...)
	objects := r.freezeObjects(t)
	flipBits := func() {
		for _, o := range objects {
			o.Damage(o.key, int64(bytes.Index(o.data, []byte(model.IDHeader))+len(model.IDHeader)+1)) // the ID
		}
	}
	flipBits()
	r.world.Kill(r.cluster.Running()...) // their caches have intact copies
	r.heal(nil)
	read, err := r.readAll(t.Name)
	r.compare(t, read)
	if err != nil && (client.AsError("", err).Reason != v1.Reason_DATA_CORRUPT ||
		!slices.ContainsFunc(objects, object.isOnlyCopy)) {
		r.must(err)
	}
	flipBits()
	r.pauseTiering(false)
	return ""
}

// loseObjects deletes the objects that have local copies. A flush must replace them.
func (r *run) loseObjects(s step) string {
	t := r.model.Topic(s[1])
	r.send(t, r.newRecords(t, "k0", 1, model.Native)...)
	lost := slices.DeleteFunc(r.freezeObjects(t), object.isOnlyCopy)
	for _, o := range lost {
		r.must(errors.Join(o.Delete(r.newContext(), []string{o.key})...))
	}
	r.pauseTiering(false)
	r.command(commandTime, []string{"tiering", "flush"}) // an object is repaired at most once a minute
	if len(lost) == 0 {
		return "the records are only in the bucket"
	}
	return ""
}
