package sim

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// source is a bucket of a lost cluster, and its content when that was lost.
type source struct {
	bucket  *world.Bucket
	objects map[string][]byte
	// named means that a policy has named it, so that it can also get another cluster's policies.
	named bool
}

// backupTime is how long a record takes to reach the bucket without a flush: the age limit of its
// segment, and 90 s for the manifest (disaster-recovery.md).
const backupTime = segmentMaxAge + 90*time.Second + bucketTime

// groupBackupTime is the interval of the backups of positions.
const groupBackupTime = 30 * time.Second

// moveGroups lets the groups of a partitioned topic commit new records.
func (r *run) moveGroups() {
	if t := r.pickTopic("t2", isPartitioned); t != nil && t.HasPolicy() {
		r.send(t, r.newRecords(t, "k0", 4, model.Native)...)
		r.roll(step{"", t.Name})
		r.checkPositions(t)
	}
}

// backUp returns when its flush ended.
func (r *run) backUp() (flushed time.Time) {
	r.faults.Wait()
	r.flush(nil)
	r.model.Flush()
	flushed = time.Now()
	if r.policyBucket == nil && r.isOneIn(2) {
		r.uploadUnlisted()
	}
	return flushed
}

// uploadUnlisted lets segments reach the bucket before a manifest names them.
func (r *run) uploadUnlisted() {
	var rounds []round
	for _, t := range r.model.Topics {
		if t.HasPolicy() {
			rounds = append(rounds, r.writeRounds(t, 2, 0, "none")...)
		}
	}
	r.world.Sleep(2 * time.Second)
	objects := slices.Collect(maps.Values(r.readObjects(r.bucket)))
	for _, next := range rounds {
		for _, record := range next.records {
			if anyContains(objects, record.Value) {
				record.MarkUploaded()
			}
		}
	}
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
	var flushed time.Time
	if s[2] == "unflushed" {
		for range 2 { // a backup of the first positions is outdated
			r.moveGroups()
			r.world.Sleep(groupBackupTime)
		}
		r.world.Sleep(backupTime - groupBackupTime)
		r.model.Flush()
	} else {
		flushed = r.backUp()
	}
	var elsewhere []string
	for _, t := range r.model.Topics {
		if t.HasPolicy() && r.findBucket(t) != r.bucket { // only that bucket has the current positions
			t.AllowEarlierPositions()
			elsewhere = append(elsewhere, t.Name)
		}
	}
	for _, t := range r.model.Topics {
		r.noteErasures(t)
		t.CompleteTrims()
	}
	checkLags, checkSettings := r.watchKafkaLags(s[1]), r.watchSettings(s[1])
	r.writeUnflushed()
	for _, name := range topicNames {
		if r.rng.IntN(2) == 0 { // the cursor is then past the end of the backup
			r.resumeCursor(step{"", name, "all"})
		}
	}
	r.world.PowerLoss(r.cluster.Running()...)
	r.model.LoseDisks(func(*model.Record) bool { return false })
	r.model.Restore()
	for _, b := range r.listBuckets() {
		r.sources = append(r.sources, &source{bucket: b, objects: r.readObjects(b)})
	}
	accepted := r.acceptRisks(len(elsewhere) == 0 && !r.hasUploadsAfter(flushed))
	from, cluster, restored := r.bucket.URL, r.client.Cluster(), slices.Clone(r.model.Topics)
	for _, sdk := range r.zoneClients {
		r.must(sdk.Close(r.newContext()))
	}
	r.startCluster(3)
	checkTarget := r.prepareTarget(s[1])

	plan := call(r, r.admin.PlanRestore, &v1.PlanRestoreRequest{From: from, Cluster: cluster})
	for _, t := range restored {
		isPlanned := func(p *v1.RestorableTopic) bool { return p.Name == t.Name && !p.Deleted }
		isOmitted := func(o *v1.OmittedTopic) bool { return o.Name == t.Name }
		if !slices.ContainsFunc(plan.Topics, isPlanned) && !slices.ContainsFunc(plan.Omitted, isOmitted) {
			r.violate("plan", "the plan does not name %s: %v", t.Name, plan)
		}
		hasHoles := func(p *v1.RestorableTopic) bool { return len(p.Holes) > 0 } // the model checks what they hide
		if !t.HasPolicy() || s[1] == "unbound" || slices.ContainsFunc(plan.Topics, hasHoles) {
			accepted = []int{exitPartly}
		}
	}
	args := []string{"restore", "--yes", "--from", from, "--cluster", cluster}
	// A declined adoption lets the later steps meet borrowed objects.
	declines := r.isOneIn(2)
	if declines {
		args = append(args, "--adopt=false")
	}
	r.adoptsByItself = !declines
	if s[1] == "source-bucket" {
		r.checkRestoreIntoSource(from, args)
	}
	r.interruptRestore(args, s[2])
	if len(plan.Omitted) > 0 && r.command(commandTime, args, exitPartly) == 0 {
		r.violate("plan", "a restore has succeeded without %v", plan.Omitted)
	}
	// For a topic that is in both buckets, the second may have newer, unflushed records.
	isInBoth := func(p *v1.RestorableTopic) bool { return !p.Deleted && slices.Contains(elsewhere, p.Name) }
	acceptedElsewhere := accepted
	if slices.ContainsFunc(plan.Topics, isInBoth) {
		acceptedElsewhere = []int{exitPartly}
	}
	for _, o := range plan.Omitted {
		words := strings.Fields(strings.ReplaceAll(o.Command, "'", ""))
		r.command(commandTime, append(words[1:], "--yes"), acceptedElsewhere...)
	}
	r.command(commandTime, args, accepted...)
	checkTarget()
	r.checkSurvivors()
	checkLags()
	checkSettings()
	r.createPolicies() // as the command advises; until then, their topics are not in this cluster's bucket
	return ""
}

// watchKafkaLags returns a check that a restore has kept the offsets and the lag of each Kafka
// group. It leaves out the topics that can lose records meanwhile, and those whose positions are in
// another bucket.
func (r *run) watchKafkaLags(target string) (check func()) {
	readLag := func(t *model.Topic) *uint64 {
		req := &v1.DescribeGroupRequest{Topic: t.Name, Group: kafkaGroup(t)}
		group, err := try(r, r.client.Groups().DescribeGroup, req)
		r.must(ignoreNotFound(err))
		if err != nil {
			return nil
		}
		return group.Lag
	}
	lags := map[*model.Topic]*uint64{}
	unflushed := map[*model.Topic]uint64{} // they count as lag, but can be lost with the cluster
	offsets := map[*model.Topic]map[int32]kmsg.OffsetFetchResponseTopicPartition{}
	for _, t := range r.model.Topics {
		if isPartitioned(t) && t.HasPolicy() && t.IsComplete() && r.findBucket(t) == r.bucket {
			unflushed[t] = t.CountUnflushed()
			if lags[t] = readLag(t); lags[t] != nil && target != "used-names" { // that target assigns new offsets
				offsets[t] = r.fetchOffsets(t)
			}
		}
	}
	return func() {
		for _, t := range r.model.Topics {
			if before := offsets[t]; before != nil {
				if now := r.fetchOffsets(t); !reflect.DeepEqual(now, before) {
					r.violate("offset", "a restore has changed the offsets in %s from %+v to %+v", t.Name, before, now)
				}
			}
			if before := lags[t]; before != nil && t.IsComplete() {
				if now := readLag(t); now != nil && *now+unflushed[t] < *before {
					r.violate("lag", "a restore has reduced the lag in %s from %d to %d", t.Name, *before, *now)
				}
			}
		}
	}
}

// watchSettings returns a check that restored topics keep what they keep now, and not more. It
// checks nothing if the target has policies of its own, because those apply if they keep more.
func (r *run) watchSettings(target string) (check func()) {
	hasPolicies := slices.Contains([]string{"same-policies", "unbound", "compacting", "expiring"}, target)
	kept := map[*model.Topic]model.Keeps{}
	for _, t := range r.model.Topics {
		if t.HasPolicy() && !t.IsHeld() && !hasPolicies && !r.describe(t).Topic.HeldUntilConfirmed {
			kept[t] = t.Effective()
		}
	}
	policies := call(r, r.admin.ListPolicies, &v1.ListPoliciesRequest{}).GetPolicies()
	return func() {
		for i := 0; i < len(policies) && target == "empty"; i++ {
			was := policies[i].Effective
			now := call(r, r.admin.DescribePolicy, &v1.DescribePolicyRequest{Name: policies[i].Name}).Policy.Effective
			was.TieringBucket = now.TieringBucket
			// An upgraded source has other built-in values than the new cluster.
			if policies[i].Origins["merge_after"] == "built in" {
				was.MergeAfter = now.MergeAfter
			}
			if policies[i].Origins["split_for_consumers"] == "built in" {
				was.SplitForConsumers = now.SplitForConsumers
			}
			if !proto.Equal(now, was) {
				r.violate("surprise", "the policy %s had %v, and after its restore %v", policies[i].Name, was, now)
			}
		}
		for t, was := range kept {
			if now := t.Effective(); t.HasPolicy() && (now.Age != was.Age || now.Compacts != was.Compacts) {
				r.violate("surprise", "%s kept %+v, and after its restore %+v", t.Name, was, now)
			}
		}
	}
}

// checkRestoreIntoSource requires that no topic is restored whose policy names a source's bucket.
func (r *run) checkRestoreIntoSource(from string, args []string) {
	r.nameSource(from, "forever")
	r.command(commandTime, args, exitPartly)
	if _, err := try(r, r.admin.DescribeTopic, &v1.DescribeTopicRequest{Name: "busy"}); err == nil {
		r.violate("source", "a restored topic writes to %s", from)
	}
	call(r, r.admin.DeletePolicy, &v1.DeletePolicyRequest{Name: "forever"})
}

// nameSource creates a policy that keeps all records in the bucket of a source.
func (r *run) nameSource(url, policy string) {
	for _, s := range r.sources {
		s.named = s.named || s.bucket.URL == url
	}
	settings := proto.CloneOf(initialPolicies["forever"])
	settings.TieringBucket = &url
	nonce := r.uniqueName("nonce")
	call(r, r.admin.CreatePolicy, &v1.CreatePolicyRequest{Name: policy, Settings: settings, Nonce: nonce})
}

// misdirect briefly binds the restored topic busy to a policy that names the bucket of its source.
// Its records must not go there, and its adoption must be refused.
func (r *run) misdirect(step) string {
	t, policy := r.model.Topic("busy"), r.uniqueName("policy")
	segments := call(r, r.admin.ListSegments, &v1.ListSegmentsRequest{Topic: t.Name}).GetSegments()
	i := slices.IndexFunc(r.sources, func(from *source) bool {
		return len(segments) > 0 && from.objects[segments[0].GetObject().GetKey()] != nil
	})
	if i < 0 || r.adoptsByItself {
		return "nothing is in another cluster's bucket"
	}
	r.nameSource(r.sources[i].bucket.URL, policy)
	call(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{Name: t.Name, Policy: &policy})
	r.send(t, t.Write("misdirected", r.newValue(), model.Native))
	r.flush(nil)
	if _, err := try(r, r.admin.AdoptTopic, &v1.AdoptTopicRequest{Topic: t.Name}); !r.isRefused(err) {
		r.violate("source", "%s was adopted although its policy names its source", t.Name)
	}
	call(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{Name: t.Name, Policy: &t.Policy})
	_, err := try(r, r.admin.DeletePolicy, &v1.DeletePolicyRequest{Name: policy})
	r.must(ignoreNotFound(err))
	r.checkSources()
	return ""
}

// restoreCopy restores a topic from the cluster's own bucket under another name, and reads it.
func (r *run) restoreCopy(s step) string {
	isIdle := s[1] != "busy" && len(r.activities) == 0
	args, check := r.prepareCopy(r.model.Topic(s[1]), model.Copy)
	flushed := time.Now()
	r.interruptRestore(args, s[2])
	r.restoreWhileRunning(args, flushed, isIdle)
	check()
	return ""
}

// restoreWhileRunning runs a restore from the bucket of a running cluster. Even if the clients are
// idle, the brokers may upload a control batch after the flush, which a restore cannot tell from a
// record. Only such an upload, or a fault, then permits a risk.
func (r *run) restoreWhileRunning(args []string, flushed time.Time, isIdle bool) {
	hasRisks := r.command(commandTime, args, exitRisks) != 0
	if hasRisks && r.acceptRisks(isIdle && !r.hasUploadsAfter(flushed)) == nil {
		r.violate("restore", "%s reports a risk after a clean flush", step(args))
	}
}

// prepareCopy returns the command that restores a copy, and a function that checks and deletes it.
func (r *run) prepareCopy(t *model.Topic, reader model.Reader) (args []string, check func()) {
	r.heal(nil)
	r.awaitRewrites(t) // an erasure deletes objects immediately
	r.flush(nil)
	name, flushed := r.uniqueName("copy"), r.model.Mark()
	args = []string{
		"restore", "--yes", "--from", r.findBucket(t).URL, "--cluster", r.client.Cluster(),
		"--topic", t.Name, "--as", name,
	}
	return args, func() {
		read, err := r.readAll(name)
		r.must(err)
		read.Reader, read.Through = reader, flushed
		r.outOfReach = append(r.outOfReach, r.describe(&model.Topic{Name: name}).Topic.Uid)
		r.compare(t, read)
		call(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{Name: name, DeletionProtection: new(false)})
		r.must(r.delete(name))
	}
}

// interruptRestore ends a restore early. Without an interruption, it takes about half a second.
func (r *run) interruptRestore(args []string, how string) {
	if how != "interrupted" && how != "power-loss" {
		return
	}
	ctx, cancel := context.WithTimeout(r.t.Context(), time.Duration(r.rng.Int64N(int64(500*time.Millisecond))))
	defer cancel()
	r.cluster.RunCommand(ctx, args...)
	if how == "power-loss" {
		r.crash()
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
		r.model.Registry.Delete("t0-value", false) // the source's versions yield to those of the target
		r.register("t0-value", false)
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
			r.must(r.write(r.client, t.Name, client.Record{}))
			r.must(r.delete(t.Name))
			t.Renumber()
		}
	case "unused-names": // as Terraform creates them
		for _, t := range r.model.Topics {
			if t.HasPolicy() {
				call(r, r.admin.CreateTopic,
					&v1.CreateTopicRequest{Name: t.Name, Nonce: t.Name, KafkaPartitions: int32(t.Partitions)})
			}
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
	r.checkSchemas()
	r.checkFinalSubjects()
	topics := call(r, r.admin.ListTopics, &v1.ListTopicsRequest{}).GetTopics()
	if len(topics) != len(r.model.Topics) || slices.ContainsFunc(topics, func(got *v1.Topic) bool {
		t := r.model.Topic(got.Name)
		return t == nil || t.Protected != got.DeletionProtection || t.Partitions != int(got.KafkaPartitions) ||
			(isPartitioned(t) && t.Murmur2 != (got.Partitioner == "murmur2"))
	}) {
		r.violate("topics", "the cluster has other topics than before: %v", topics)
	}
	policies := call(r, r.admin.ListPolicies, &v1.ListPoliciesRequest{}).GetPolicies()
	r.apply(model.Change{}, func() {
		clear(r.model.Policies)
		for _, p := range policies {
			if p.Origins["retention_max_age"] == "compaction" {
				p.Settings.RetentionMaxAge = p.Effective.RetentionMaxAge
			}
			if p.Origins["retention_max_bytes"] == "compaction" {
				p.Settings.RetentionMaxBytes = p.Effective.RetentionMaxBytes
			}
			r.model.Policies[p.Name] = toModelPolicy(p.Settings)
		}
		for _, got := range topics {
			t := r.model.Topic(got.Name)
			t.Policy, t.Overrides, t.CompactionLag = got.Policy, model.Overrides{}, 0
			for name, value := range got.Overrides {
				setOverride(t, name, value)
			}
		}
	})
	for _, t := range r.model.Topics {
		r.consume(t)
	}
}

// adopt waits for the adoption, or asks for it if it was declined. It then deletes the source
// buckets, as the manual allows (INV-A4).
func (r *run) adopt(step) string {
	if len(r.sources) == 0 {
		return "nothing is in another cluster's bucket"
	}
	if r.adoptsByItself {
		r.heal(nil)
	} else if r.command(commandTime, []string{"restore", "adopt"}, exitPartly) != 0 {
		// No step undeletes a restored topic, so the source can go all the same.
		if call(r, r.admin.GetTieringStatus, &v1.GetTieringStatusRequest{}).GetUnadoptedDeletions() == 0 {
			r.violate("source", "restore adopt is only partly done, although no deleted topic needs the source")
		}
	}
	r.await("the adoption finishes", r.checkAdopted)
	r.checkSources()
	for _, s := range r.sources {
		if !s.named {
			s.bucket.Vanish()
		}
	}
	r.sources = nil
	return ""
}

func (r *run) checkAdopted(ctx context.Context) error {
	status, err := r.admin.GetTieringStatus(ctx, &v1.GetTieringStatusRequest{})
	if err == nil && status.GetAdoptingTopics()+status.GetForeignSegments() > 0 {
		return fmt.Errorf("the status is %v", status)
	}
	return err
}

func (r *run) checkSources() {
	for _, s := range r.sources {
		objects := r.readObjects(s.bucket)
		maps.DeleteFunc(objects, func(key string, data []byte) bool {
			return s.named && s.objects[key] == nil && !bytes.Contains(data, []byte(model.IDHeader))
		})
		if !maps.EqualFunc(s.objects, objects, bytes.Equal) {
			r.violate("source", "the source bucket %s has changed", s.bucket.URL)
		}
	}
}
