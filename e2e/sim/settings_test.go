package sim

import (
	"context"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/malachilog/malachi/e2e/sim/model"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func (r *run) create(t model.Topic) *model.Topic {
	req := &v1.CreateTopicRequest{
		Name: t.Name, Nonce: r.uniqueName("nonce"), Policy: t.Policy, KafkaPartitions: int32(t.Partitions),
	}
	if t.Murmur2 {
		req.Partitioner = "murmur2"
	}
	call(r, r.admin.CreateTopic, req)
	return r.model.Create(t)
}

func (r *run) recreate(s step) string {
	t := r.model.Topic(s[1])
	if s[2] == "kafka" {
		if r.isProtected(t, r.deleteWithKafka(t.Name)) {
			return protected
		}
		r.createWithKafka(t.Name)
		return ""
	}
	if _, err := try(
		r,
		r.admin.DeleteTopic,
		&v1.DeleteTopicRequest{Name: t.Name},
	); r.isProtected(
		t,
		ignoreNotFound(err),
	) {
		return protected
	}
	r.create(
		model.Topic{Name: t.Name, Policy: t.Policy, Partitions: t.Partitions, Murmur2: t.Murmur2 && t.Partitions > 0},
	)
	return ""
}

func (r *run) protect(s step) string {
	t, on := r.model.Topic(s[1]), s[2] == "on"
	call(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{Name: t.Name, DeletionProtection: &on})
	r.must(r.model.Apply(model.Change{}, func() { t.Protected = on }))
	return ""
}

// preview returns the change as its author sees it. If it is confirmed, it can end the holds of the
// topics that it concerns.
func (r *run) preview(req *v1.PreviewPolicyRequest, concerns func(*model.Topic) bool) model.Change {
	req.OnlyReductions = true
	change := model.Change{Sent: time.Now()}
	r.must(r.retry("preview", func(ctx context.Context) error {
		res, err := r.admin.PreviewPolicy(ctx, req)
		if res.GetReductions().GetIncomplete() {
			return errNotYet
		}
		for _, t := range res.GetReductions().GetTopics() {
			change.Shown = append(change.Shown, t.Topic)
		}
		return err
	}))
	if req.ConfirmDeletion {
		change.Confirms = concerns
	}
	return change
}

func (r *run) bind(s step) string {
	t, policy, confirmed := r.model.Topic(s[1]), s[2], s[3] == "confirmed"
	change := r.preview(&v1.PreviewPolicyRequest{Name: policy, Topic: t.Name, ConfirmDeletion: confirmed},
		func(other *model.Topic) bool { return other == t })
	call(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{Name: t.Name, Policy: &policy, ConfirmDeletion: confirmed})
	r.must(r.model.Apply(change, func() { t.Policy = policy }))
	return ""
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
	var unset []string
	if value == "inherit" {
		unset = []string{field}
	}
	change := r.preview(
		&v1.PreviewPolicyRequest{Name: name, Settings: settings, Unset: unset, ConfirmDeletion: confirmed},
		func(t *model.Topic) bool { return name == "default" || name == t.Policy },
	)
	call(r, r.admin.UpdatePolicy,
		&v1.UpdatePolicyRequest{Name: name, Settings: settings, Unset: unset, ConfirmDeletion: confirmed})
	r.must(r.model.Apply(change, func() { r.model.Policies[name] = policy }))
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
	var err error
	if s[3] == "kafka" {
		err = r.overrideWithKafka(t.Name, name, value)
	} else {
		_, err = try(r, r.admin.UpdateTopic,
			&v1.UpdateTopicRequest{Name: t.Name, Overrides: map[string]string{name: value}})
	}
	change := model.Change{Shown: []string{t.Name}}
	if t.Protected {
		if change.Shown = nil; err != nil {
			return protected
		}
	}
	r.must(err)
	r.must(r.model.Apply(change, func() { setOverride(t, name, value) }))
	return ""
}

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
	case "retention.ms":
		t.Overrides.Age = time.Duration(limit(int64(time.Millisecond)))
	case "retention.bytes":
		t.Overrides.Bytes = limit(int64(max(t.Partitions, 1)))
	}
}

func (r *run) setRanges(s step) string {
	if r.model.Topic(s[1]).Partitions > 0 {
		return "the topic is partitioned"
	}
	call(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{Name: s[1], Ranges: new(int32(number(s[2])))})
	return ""
}

func (r *run) setPartitions(s step) string {
	t, n := r.model.Topic(s[1]), number(s[2])
	switch {
	case n == t.Partitions || n > 0 && n < t.Partitions:
		return "the topic has that many"
	case s[3] == "kafka" && n > 0 && t.Partitions > 0:
		r.addPartitionsWithKafka(t.Name, int32(n))
	default:
		call(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{Name: t.Name, KafkaPartitions: new(int32(n))})
	}
	t.SetLayout(n, t.Murmur2)
	return ""
}

func (r *run) setPartitioner(s step) string {
	t := r.model.Topic(s[1])
	if t.Partitions == 0 {
		return "the topic is elastic"
	}
	call(r, r.admin.UpdateTopic, &v1.UpdateTopicRequest{Name: t.Name, Partitioner: &s[2]})
	t.SetLayout(t.Partitions, s[2] == "murmur2")
	return ""
}
