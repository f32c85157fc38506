package sim

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// source is a bucket of a lost cluster, and its content when that was lost.
type source struct {
	bucket  *world.Bucket
	objects map[string][]byte
}

func (r *run) backUp() {
	r.faults.Wait()
	r.flush(nil)
	r.model.Flush()
}

// writeUnflushed uses a Kafka producer, because its offsets must not be reused after a loss.
func (r *run) writeUnflushed() {
	for _, t := range r.model.Topics {
		if t.HasPolicy() {
			r.sendWithKafka(t, r.newRecords(t, "k0", 1, model.Murmur2)...)
		}
	}
}

// restore continues the run in a new cluster. A fault of the old one lasts until it is lost.
func (r *run) restore(s step) string {
	r.backUp()
	r.writeUnflushed()
	r.world.PowerLoss(r.cluster.Running()...)
	r.model.LoseDisks(func(*model.Record) bool { return false })
	r.model.Restore()
	for _, b := range r.listBuckets() {
		r.sources = append(r.sources, source{b, r.readObjects(b)})
	}
	from, restored := r.bucket.URL, slices.Clone(r.model.Topics)
	r.must(r.client.Close(r.newContext()))
	r.startCluster(3)
	checkTarget := r.prepareTarget(s[1])

	plan := call(r, r.admin.PlanRestore, &v1.PlanRestoreRequest{From: from})
	var accepted []int
	for _, t := range restored {
		if !slices.ContainsFunc(plan.Topics, func(p *v1.RestorableTopic) bool { return p.Name == t.Name && !p.Deleted }) &&
			!slices.ContainsFunc(plan.Omitted, func(o *v1.OmittedTopic) bool { return o.Name == t.Name }) {
			r.violate("plan", "the plan does not name %s: %v", t.Name, plan)
		}
		if !t.HasPolicy() || s[1] == "unbound" {
			accepted = []int{exitPartly}
		}
	}
	args := []string{"restore", "--yes", "--from", from}
	r.interruptRestore(args, s[2])
	if len(plan.Omitted) > 0 && r.command(commandTime, args, exitPartly) == 0 {
		r.violate("plan", "a restore has succeeded without %v", plan.Omitted)
	}
	for _, o := range plan.Omitted {
		words := strings.Fields(strings.ReplaceAll(o.Command, "'", ""))
		r.command(commandTime, append(words[1:], "--yes"), accepted...)
	}
	r.command(commandTime, args, accepted...)
	checkTarget()
	r.checkSurvivors()
	r.createPolicies() // as the command advises; until then, their topics are not in this cluster's bucket
	return ""
}

// interruptRestore ends a restore early. Without an interruption, it takes about half a second.
func (r *run) interruptRestore(args []string, how string) {
	if how == "once" {
		return
	}
	ctx, cancel := context.WithTimeout(r.t.Context(), time.Duration(r.rng.Int64N(int64(500*time.Millisecond))))
	defer cancel()
	r.cluster.RunCommand(ctx, args...)
	if how == "power-loss" {
		r.world.PowerLoss(r.cluster.Running()...)
		r.heal(nil)
	}
}

// prepareTarget gives a new cluster a history of its own, and returns a check that its settings are
// still the same. In the model, it has the source's policies until checkSurvivors.
func (r *run) prepareTarget(history string) (check func()) {
	createPolicy := func(name string, settings *v1.PolicySettings) {
		settings.KeyIndex = new(true)
		call(r, r.admin.CreatePolicy, &v1.CreatePolicyRequest{Name: name, Settings: settings, Nonce: name})
	}
	createTopic := func(policy string) {
		own := r.create(model.Topic{Name: r.uniqueName("own"), Policy: policy})
		own.Policy, own.Protected = "forever", policy != "default"
		call(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{Name: own.Name, DeletionProtection: &own.Protected})
		r.send(own, r.newRecords(own, "k0", 8, model.Native)...)
	}
	watchPolicy := func(name string) func() {
		req := &v1.DescribePolicyRequest{Name: name}
		before := call(r, r.admin.DescribePolicy, req).Policy.Effective
		return func() {
			if now := call(r, r.admin.DescribePolicy, req).Policy.Effective; !proto.Equal(now, before) {
				r.violate("surprise", "a restore has changed an existing topic's settings from %v to %v", before, now)
			}
		}
	}
	switch history {
	case "used":
		createTopic("default")
		return watchPolicy("default")
	case "same-policies":
		createPolicy("events", &v1.PolicySettings{Compaction: new(true), RetentionMaxAge: parseAge("15s")})
		createPolicy("table", &v1.PolicySettings{})
		createTopic("table")
		return watchPolicy("table")
	case "unbound":
		createPolicy("table", &v1.PolicySettings{})
		createTopic("table")
		r.flush(nil)
		call(r, r.admin.DeletePolicy, &v1.DeletePolicyRequest{Name: "table", Force: true})
	case "used-names":
		for _, t := range r.model.Topics {
			call(r, r.admin.CreateTopic, &v1.CreateTopicRequest{Name: t.Name, Nonce: t.Name, KafkaPartitions: 1})
			r.must(r.delete(t.Name))
			t.Renumber()
		}
	case "compacting":
		call(r, r.admin.UpdatePolicy,
			&v1.UpdatePolicyRequest{Name: "default", Settings: &v1.PolicySettings{Compaction: new(true)}})
	case "expiring":
		call(r, r.admin.UpdatePolicy,
			&v1.UpdatePolicyRequest{Name: "default", Settings: &v1.PolicySettings{RetentionMaxAge: parseAge("15s")}})
	}
	return func() {}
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
	r.apply(model.Change{}, func() {
		clear(r.model.Policies)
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
	})
	for _, t := range r.model.Topics {
		r.consume(t)
	}
}

// adopt then deletes the source buckets, as the manual allows.
func (r *run) adopt(step) string {
	if len(r.sources) == 0 {
		return "nothing is in another cluster's bucket"
	}
	r.command(commandTime, []string{"restore", "adopt"})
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
