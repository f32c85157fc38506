package sim

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

func (r *run) create(t model.Topic) *model.Topic {
	req := &v1.CreateTopicRequest{
		Name: t.Name, Nonce: r.uniqueName("nonce"), Policy: t.Policy, KafkaPartitions: int32(t.Partitions),
		Partitioner: "xxhash", // named, because the scripts let writers disagree on purpose
	}
	if t.Murmur2 {
		req.Partitioner = "murmur2"
	}
	call(r, r.admin.CreateTopic, req)
	return r.model.Create(t)
}

func (r *run) createLike(t *model.Topic) *model.Topic {
	murmur2 := t.Murmur2 && isPartitioned(t)
	return r.create(model.Topic{Name: t.Name, Policy: t.Policy, Partitions: t.Partitions, Murmur2: murmur2})
}

func (r *run) delete(topic string) error {
	_, err := try(r, r.admin.DeleteTopic, &v1.DeleteTopicRequest{Name: topic})
	return ignoreNotFound(err)
}

func (r *run) recreate(s step) string {
	switch t, kafka := r.model.Topic(s[1]), s[2] == "kafka"; {
	case kafka && !r.isProtected(t, r.deleteWithKafka(t.Name)):
		r.createWithKafka(t.Name)
	case !kafka && !r.isProtected(t, r.delete(t.Name)):
		r.createLike(t)
	default:
		return protected
	}
	return ""
}

// apply changes the model's settings, and checks that the cluster shows the resulting holds and
// warnings.
func (r *run) apply(change model.Change, edit func()) {
	isHeld := func(got *v1.Topic) bool { return got.HoldEndTime != nil || got.HeldUntilConfirmed }
	r.must(r.model.Apply(change, edit))
	for _, t := range r.model.Topics {
		if t.IsHeld() && !r.shows(t, isHeld) {
			r.violate("hold", "%s shows no hold, but must keep %+v", t.Name, t.Keeps())
		}
		if t.CompactsWithInheritedAge() && !r.shows(t, func(got *v1.Topic) bool { return len(got.Warnings) > 0 }) {
			r.violate("warning", "%s shows no warning, but has compaction and inherits a retention", t.Name)
		}
	}
}

// shows polls, because the response can come from a broker that has yet to apply a change.
func (r *run) shows(t *model.Topic, wanted func(*v1.Topic) bool) bool {
	for began := time.Now(); !wanted(r.describe(t).Topic); r.world.Sleep(time.Second) {
		if r.measure(began) > callTime {
			return false
		}
	}
	return true
}

// isHeld asks the cluster, because the model lets a confirmation end more holds than it must.
func (r *run) isHeld(t *model.Topic) bool {
	return r.describe(t).Topic.HoldEndTime != nil
}

func (r *run) describe(t *model.Topic) *v1.DescribeTopicResponse {
	return call(r, r.admin.DescribeTopic, &v1.DescribeTopicRequest{Name: t.Name})
}

func (r *run) protect(s step) string {
	t, on := r.model.Topic(s[1]), s[2] == "on"
	_, err := try(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{Name: t.Name, DeletionProtection: &on})
	if !on && r.level < storage.LevelUnprotectedHolds && r.isRefused(err) {
		return "the hold needs the protection"
	}
	r.must(err)
	r.apply(model.Change{}, func() { t.Protected = on })
	return ""
}

// preview returns a change as its author sees it.
func (r *run) preview(req *v1.PreviewPolicyRequest) model.Change {
	req.OnlyReductions = true
	change := model.Change{Sent: time.Now(), Confirmed: req.ConfirmDeletion, HoldsAll: req.Declarative}
	r.must(r.retry("preview", callTime, func(ctx context.Context) error {
		res, err := r.admin.PreviewPolicy(ctx, req)
		if res.GetReductions().GetIncomplete() {
			return errNotYet
		}
		for _, t := range res.GetReductions().GetTopics() {
			change.Shown = append(change.Shown, t.Topic)
		}
		return err
	}))
	return change
}

// isDeclarative reports whether a step changes settings as Terraform does. At a lower level, such a
// change would be refused, so it is only unconfirmed.
func (r *run) isDeclarative(s step) bool {
	return s[3] == "declarative" && r.level >= storage.LevelUnprotectedHolds
}

func (r *run) bind(s step) string {
	t, policy, confirmed := r.model.Topic(s[1]), s[2], s[3] == "confirmed"
	r.createPolicy(policy)
	change := r.preview(&v1.PreviewPolicyRequest{
		Name: policy, Topic: t.Name, ConfirmDeletion: confirmed, Declarative: r.isDeclarative(s),
	})
	call(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{
		Name: t.Name, Policy: &policy, ConfirmDeletion: confirmed, Declarative: r.isDeclarative(s),
	})
	r.apply(change, func() { t.Policy = policy })
	return ""
}

// initialPolicies has the settings with which policies are created, also after their deletion.
var initialPolicies = map[string]*v1.PolicySettings{
	"table":   {KeyIndex: new(true), Compaction: new(true)},
	"events":  {KeyIndex: new(true)},
	"forever": {Compaction: new(false), RetentionMaxAge: parseAge("off"), RetentionMaxBytes: parseBytes("off")},
}

func (r *run) createPolicies() {
	for _, name := range slices.Sorted(maps.Keys(initialPolicies)) {
		r.createPolicy(name)
	}
}

// createPolicy does nothing if the policy exists.
func (r *run) createPolicy(name string) {
	if _, exists := r.model.Policies[name]; exists {
		return
	}
	settings := initialPolicies[name]
	change := r.preview(&v1.PreviewPolicyRequest{Name: name, Settings: settings, Create: true})
	call(r, r.admin.CreatePolicy, &v1.CreatePolicyRequest{Name: name, Settings: settings, Nonce: r.uniqueName("nonce")})
	r.apply(change, func() { r.setPolicy(name, toModelPolicy(settings)) })
}

// setPolicy changes the model. Turning compaction on turns off the limits that a policy inherits.
func (r *run) setPolicy(name string, p model.Policy) {
	compacts := func(p model.Policy) bool { return p.Compaction != nil && *p.Compaction }
	startsCompaction := compacts(p) && !compacts(r.model.Policies[name])
	if startsCompaction && name != "default" {
		p.Age, p.Bytes = cmp.Or(p.Age, model.Unlimited), cmp.Or(p.Bytes, model.Unlimited)
	}
	r.model.Policies[name] = p
}

// deletePolicy flushes first, because the uploads of the policy's topics stop.
func (r *run) deletePolicy(s step) string {
	name, force := s[1], s[2] == "force"
	used := slices.ContainsFunc(r.model.Topics, func(t *model.Topic) bool { return t.Policy == name })
	if used && force {
		r.flush(nil)
	}
	_, err := try(r, r.admin.DeletePolicy, &v1.DeletePolicyRequest{Name: name, Force: force})
	err = ignoreNotFound(err)
	if used && !force {
		if !r.isRefused(err) {
			r.violate("protection", "the policy %s was deleted although it is in use", name)
		}
		return "the policy is in use"
	}
	r.must(err)
	r.apply(model.Change{}, func() { delete(r.model.Policies, name) })
	return ""
}

const stopsInheriting = "the next feature level would turn the retention off"

// mayStopInheriting reports whether a policy has compaction, and the level can still rise. The
// model does not know when that happens.
func (r *run) mayStopInheriting(name string) bool {
	compacts := r.model.Policies[name].Compaction
	return r.level < storage.LevelImpliedInAll && name != "default" && compacts != nil && *compacts
}

func (r *run) updatePolicy(s step) string {
	name, value, confirmed := s[1], s[2], s[3] == "confirmed"
	policy, settings, field := r.model.Policies[name], &v1.PolicySettings{}, ""
	switch s[0] {
	case "retention":
		field, settings.RetentionMaxAge = "retention_max_age", parseAge(value)
		policy.Age = toModelPolicy(settings).Age
	case "size-limit":
		field, settings.RetentionMaxBytes = "retention_max_bytes", parseBytes(value)
		policy.Bytes = toModelPolicy(settings).Bytes
	case "tombstone-retention":
		field, settings.TombstoneRetention = "tombstone_retention", parseAge(value)
		policy.TombstoneAge = toModelPolicy(settings).TombstoneAge
	case "compaction":
		field, settings.Compaction = "compaction", map[string]*bool{"on": new(true), "off": new(false)}[value]
		policy.Compaction = settings.Compaction
	}
	if value == "inherit" && s[0] != "compaction" && r.mayStopInheriting(name) {
		return stopsInheriting
	}
	var unset []string
	if value == "inherit" {
		unset = []string{field}
	}
	// The model does not know which limits the other declarative changes imply.
	isDeclarative := r.isDeclarative(s) && s[0] != "compaction" && value != "inherit"
	change := r.preview(&v1.PreviewPolicyRequest{
		Name: name, Settings: settings, Unset: unset, ConfirmDeletion: confirmed, Declarative: isDeclarative,
	})
	change.OnlyLimits = s[0] != "compaction"
	call(r, r.admin.UpdatePolicy, &v1.UpdatePolicyRequest{
		Name: name, Settings: settings, Unset: unset, ConfirmDeletion: confirmed, Declarative: isDeclarative,
	})
	r.apply(change, func() { r.setPolicy(name, policy) })
	return ""
}

// moveRetention gives the default policy a retention, and lets another one inherit it. Like a
// Terraform plan, it previews the second change before it makes the first.
func (r *run) moveRetention(s step) string {
	name, unset := s[1], []string{"retention_max_age"}
	if r.mayStopInheriting(name) {
		return stopsInheriting
	}
	r.updatePolicy(step{"retention", name, "off", "unconfirmed"})
	first := &v1.PreviewPolicyRequest{Name: "default", Settings: &v1.PolicySettings{RetentionMaxAge: parseAge(s[2])}}
	change := r.preview(&v1.PreviewPolicyRequest{Name: name, Unset: unset, Assume: []*v1.PreviewPolicyRequest{first}})
	r.updatePolicy(step{"retention", "default", s[2], "unconfirmed"})
	call(r, r.admin.UpdatePolicy, &v1.UpdatePolicyRequest{Name: name, Unset: unset})
	policy := r.model.Policies[name]
	policy.Age = 0
	r.apply(change, func() { r.model.Policies[name] = policy })
	return ""
}

// parseAge returns nil for "inherit".
func parseAge(text string) *v1.MaxAge {
	if d, err := time.ParseDuration(text); err == nil {
		return &v1.MaxAge{Bound: &v1.MaxAge_Max{Max: durationpb.New(d)}}
	} else if text == "off" {
		return &v1.MaxAge{Bound: &v1.MaxAge_Off{Off: true}}
	}
	return nil
}

// parseBytes returns nil for "inherit".
func parseBytes(text string) *v1.MaxBytes {
	if n := number(text); n > 0 {
		return &v1.MaxBytes{Bound: &v1.MaxBytes_Max{Max: uint64(n)}}
	} else if text == "off" {
		return &v1.MaxBytes{Bound: &v1.MaxBytes_Off{Off: true}}
	}
	return nil
}

func toModelPolicy(s *v1.PolicySettings) model.Policy {
	toAge := func(a *v1.MaxAge) time.Duration {
		if a.GetOff() {
			return model.Unlimited
		}
		return a.GetMax().AsDuration()
	}
	p := model.Policy{
		Age: toAge(s.RetentionMaxAge), TombstoneAge: toAge(s.TombstoneRetention),
		Bytes: int64(s.RetentionMaxBytes.GetMax()), Compaction: s.Compaction,
	}
	if s.RetentionMaxBytes.GetOff() {
		p.Bytes = model.Unlimited
	}
	return p
}

func (r *run) override(s step) string {
	t := r.model.Topic(s[1])
	name, value, _ := strings.Cut(s[2], "=")
	update := &v1.UpdateTopicRequest{Name: t.Name, Overrides: map[string]string{name: value}, AllowHold: s[3] == "held"}
	change := model.Change{Sent: time.Now()}
	preview, refusal := try(r, r.admin.PreviewTopic, &v1.PreviewTopicRequest{Update: update})
	var err error
	switch s[3] {
	case "kafka":
		err = r.overrideWithKafka(t.Name, name, value)
	case "kafka-all":
		err = r.replaceWithKafka(t.Name, name, value)
	default:
		_, err = try(r, r.admin.UpdateTopic, update)
	}
	if t.Protected && !update.AllowHold && r.isRefused(err) {
		if refusal == nil {
			r.violate("surprise", "the preview has allowed an override that %s refuses: %v", t.Name, err)
		}
		return protected
	}
	r.must(err)
	r.must(refusal)
	if len(preview.GetRisks()) > 0 && (!t.Protected || update.AllowHold) {
		change.Shown = []string{t.Name}
	}
	r.apply(change, func() { setOverride(t, name, value) })
	return ""
}

// setOverride changes the model.
func setOverride(t *model.Topic, name, value string) {
	limit := func(unit int64) int64 {
		if value == "-1" {
			return model.Unlimited
		}
		return int64(number(value)) * unit
	}
	switch name {
	case "cleanup.policy":
		t.Overrides.Cleanup = strings.TrimSuffix(value, "inherit")
	case "min.compaction.lag.ms":
		t.CompactionLag = time.Duration(number(value)) * time.Millisecond
	case "delete.retention.ms":
		t.Overrides.TombstoneAge = time.Duration(limit(int64(time.Millisecond)))
	case "retention.ms":
		t.Overrides.Age = time.Duration(limit(int64(time.Millisecond)))
	case "retention.bytes":
		if t.Overrides.Bytes = limit(int64(max(t.Partitions, 1))); t.Overrides.Bytes != model.Unlimited {
			t.Overrides.Bytes += segmentMaxBytes
		}
	}
}
