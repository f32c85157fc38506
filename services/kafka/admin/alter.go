package admin

import (
	"context"
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// changes are the overrides of a native request.
type changes map[string]string

// isHidden reports whether an override is not a part of the configuration that clients see.
func isHidden(name string) bool {
	s, _ := override.FindSetting(name)
	return s.Scope == override.Native
}

// add translates one entry of a topic's configuration.
func (c changes) add(name string, value *string) error {
	switch _, repeated := c[name]; {
	case value == nil || repeated:
		return kafka.Fail(kerr.InvalidConfig, "%.60q needs exactly one value", name)
	case isHidden(name):
		return kafka.Fail(kerr.InvalidConfig, "%s is not a topic setting: remove it", name)
	}
	c[name] = *value
	_, err := changes{name: *value}.applyTo(override.Set{})
	return err
}

// setReplicas declares a replication factor, unless it is that of the topic's policy.
func (c changes) setReplicas(state *root.State, t *metadata.Topic, factor int) {
	if policy, _ := state.PolicyOf(t); factor == policy.ReplicationFactor {
		c[override.NameReplicas] = override.Inherit
	} else {
		c[override.NameReplicas] = strconv.Itoa(factor)
	}
}

// plan completes the changes for a topic, and returns its resulting overrides. It refuses a change
// that asks for more than the policy gives.
func (s service) plan(
	ctx context.Context, call *kafka.Call, state *root.State, t *metadata.Topic, c changes,
) (override.Set, error) {
	// MirrorMaker and AlterConfigs repeat the settings that do not change. Repeating a dormant size
	// must not make it apply.
	isRepeated := c[override.NameMessageBytes] == t.Overrides.Declared.Find(override.NameMessageBytes)
	if isRepeated && !t.Overrides.KafkaSizes {
		delete(c, override.NameMessageBytes)
	}
	t.Overrides.ResolveUnits(c)
	set, err := c.applyTo(t.Overrides)
	if err != nil {
		return set, err
	}
	// A tool must read back the text that it has set. Its spelling is stored separately if it is
	// not the standard one, as with "delete,compact".
	if text, given := c[override.NameCleanup]; given {
		c[override.NameCleanupText] = text
		if text == set.Cleanup.String() {
			c[override.NameCleanupText] = override.Inherit
		}
	}
	// The step above can have changed c, so apply it again.
	if set, err = c.applyTo(t.Overrides); err != nil {
		return set, err
	}
	for _, text := range set.Declared.ListWarnings() {
		if !slices.Contains(t.Overrides.Declared.ListWarnings(), text) {
			call.Warn(ctx, "accepted a topic setting that does not apply as declared", "topic", t.Name, "cause", text)
		}
	}
	set = set.AfterDeclaring(t.Overrides, c)
	// A setting must not promise more than the topic's policy gives, such as more replicas.
	changed := *t
	changed.Overrides = set
	policy, _ := state.PolicyOf(&changed)
	for _, short := range set.Declared.ListShortfalls(policy.Guarantees()) {
		switch {
		case set.Declared.Find(short.Name) == t.Overrides.Declared.Find(short.Name):
			// This request has not changed the setting. `malachi topic describe` warns about it.
		case s.cfg.IgnoreGuarantees:
			call.Warn(ctx, "accepted a topic setting that a broker without kafka_ignore_guarantees would refuse",
				"topic", t.Name, "cause", short.Text)
		case short.Name == override.NameReplicas:
			return set, kafka.Fail(kerr.InvalidReplicationFactor, "%s", short.Text)
		default:
			return set, kafka.Fail(kerr.InvalidConfig, "%s", short.Text)
		}
	}
	return set, nil
}

func (c changes) applyTo(set override.Set) (override.Set, error) {
	set, err := set.With(c)
	if err != nil {
		return set, kafka.Fail(kerr.InvalidConfig, "%s", storage.Text(err))
	}
	return set, nil
}

func (s service) alterConfigs(
	ctx context.Context, c *kafka.Call,
	req *kmsg.IncrementalAlterConfigsRequest, res *kmsg.IncrementalAlterConfigsResponse,
) error {
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	arrived := noteArrival(s, c, req.Resources,
		func(r kmsg.IncrementalAlterConfigsRequestResource) string { return r.ResourceName })
	for _, requested := range req.Resources {
		out := kmsg.IncrementalAlterConfigsResponseResource{
			ResourceType: requested.ResourceType, ResourceName: requested.ResourceName,
		}
		out.ErrorCode, out.ErrorMessage = report(ctx, c, s.alterTopic(ctx, c, arrived, requested, req.ValidateOnly))
		res.Resources = append(res.Resources, out)
	}
	return nil
}

// replaceConfigs serves AlterConfigs, which removes the settings that it does not name.
func (s service) replaceConfigs(
	ctx context.Context, c *kafka.Call, req *kmsg.AlterConfigsRequest, res *kmsg.AlterConfigsResponse,
) error {
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	arrived := noteArrival(s, c, req.Resources,
		func(r kmsg.AlterConfigsRequestResource) string { return r.ResourceName })
	type entry = kmsg.IncrementalAlterConfigsRequestResourceConfig
	for _, requested := range req.Resources {
		all := kmsg.IncrementalAlterConfigsRequestResource{
			ResourceType: requested.ResourceType,
			ResourceName: requested.ResourceName,
		}
		for _, e := range requested.Configs {
			if e.Value != nil {
				all.Configs = append(all.Configs, entry{Name: e.Name, Value: e.Value})
			}
		}
		for _, setting := range override.ListSettings() {
			isNamed := slices.ContainsFunc(all.Configs, func(e entry) bool { return e.Name == setting.Name })
			if !isNamed && setting.Scope != override.Native {
				all.Configs = append(all.Configs, entry{Name: setting.Name, Op: kmsg.IncrementalAlterConfigOpDelete})
			}
		}
		out := kmsg.AlterConfigsResponseResource{
			ResourceType: requested.ResourceType, ResourceName: requested.ResourceName,
		}
		out.ErrorCode, out.ErrorMessage = report(ctx, c, s.alterTopic(ctx, c, arrived, all, req.ValidateOnly))
		res.Resources = append(res.Resources, out)
	}
	return nil
}

// alterTopic applies all of a resource's changes, or none.
func (s service) alterTopic(
	ctx context.Context, c *kafka.Call, arrived arrival,
	requested kmsg.IncrementalAlterConfigsRequestResource, dryRun bool,
) error {
	if requested.ResourceType != kmsg.ConfigResourceTypeTopic {
		return kafka.Fail(
			kerr.InvalidRequest,
			"only topics can be configured: for defaults, run `malachi policy update`",
		)
	}
	t, err := s.readTopicToChange(ctx, c, arrived, requested.ResourceName, access.TopicAlterConfigs)
	if err != nil {
		return err
	}
	state, err := s.ControlPlane.ReadState(ctx)
	if err != nil {
		return err
	}
	changes := changes{}
	update := &v1.UpdateTopicRequest{Name: t.Name, Uid: t.UID.String(), Overrides: changes}
	for _, e := range requested.Configs {
		if e.Op == kmsg.IncrementalAlterConfigOpDelete {
			// MirrorMaker resets every setting of its source, and each Kafka release adds some.
			if _, isKnown := override.FindSetting(e.Name); !isKnown {
				continue
			}
			e.Value = new(override.Inherit)
		} else if e.Op != kmsg.IncrementalAlterConfigOpSet {
			// An append or a subtraction starts from the current value, so the update must fail if
			// the topic has changed since it was read.
			update.ExpectMetaVersion = t.MetaVersion
			if e.Value, err = editCleanup(state, t, e); err != nil {
				return err
			}
		}
		if err := changes.add(e.Name, e.Value); err != nil {
			return err
		}
	}
	set, err := s.plan(ctx, c, state, t, changes)
	if err != nil {
		return err
	}
	// MirrorMaker repeats its changes, which then need no update. A dry run has more to check only
	// if the change affects which records the topic keeps.
	if set == t.Overrides || (dryRun && set.KeepsLike(t.Overrides)) {
		return nil
	}
	if dryRun {
		if err := gate.AuthorizeOverrides(ctx, s.ControlPlane, t.Policy, set); err != nil {
			return err
		}
		return gate.CheckProtection(ctx, s.ControlPlane, t, t.Policy, set)
	}
	_, err = kafka.CallNative(ctx, c, api.AdminServiceUpdateTopicProcedure, s.Native.UpdateTopic, update)
	// The version also rises for unrelated changes, such as a new segment, so start again from the
	// current topic.
	if err != nil && update.ExpectMetaVersion != 0 {
		if now, _ := s.Server.ReadTopic(ctx, t.Name); now != nil && now.UID == t.UID &&
			now.MetaVersion != t.MetaVersion {
			return s.alterTopic(ctx, c, arrived, requested, dryRun)
		}
	}
	return err
}

// editCleanup returns the cleanup policy after an append or a subtraction.
func editCleanup(
	state *root.State, t *metadata.Topic, e kmsg.IncrementalAlterConfigsRequestResourceConfig,
) (*string, error) {
	appends := e.Op == kmsg.IncrementalAlterConfigOpAppend
	if e.Name != override.NameCleanup || e.Value == nil || (!appends && e.Op != kmsg.IncrementalAlterConfigOpSubtract) {
		return nil, kafka.Fail(kerr.InvalidConfig, "%.60q does not support this operation: set or delete it", e.Name)
	}
	operand, err := changes{e.Name: *e.Value}.applyTo(override.Set{})
	if err != nil {
		return nil, err
	}
	cleanup := completeOverrides(state, t).Cleanup &^ operand.Cleanup
	if appends {
		cleanup |= operand.Cleanup
	}
	return new(cleanup.String()), nil
}
