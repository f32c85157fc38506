package admin

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// protocolVersion is the Kafka release whose calls tools may expect. It is the last that has the
// setting inter.broker.protocol.version.
const protocolVersion = "3.9-IV0"

const noEffect = "Malachi stores this setting, but it has no effect."

const (
	// maxDetailedBytes is the size above which a response omits synonyms, and the defaults of the
	// settings without an effect. They would take most of a response about thousands of topics.
	maxDetailedBytes = 2 << 20
	// maxResponseBytes is the size above which a request describes no more resources. That is about
	// 6,000 topics.
	maxResponseBytes = 8 << 20
)

var errResponseFull = kafka.Fail(kerr.RequestTimedOut, "the response is full: describe fewer resources at a time")

type (
	config  = kmsg.DescribeConfigsResponseResourceConfig
	synonym = kmsg.DescribeConfigsResponseResourceConfigConfigSynonym
)

func (s service) describeConfigs(
	ctx context.Context, c *kafka.Call, req *kmsg.DescribeConfigsRequest, res *kmsg.DescribeConfigsResponse,
) error {
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	for _, requested := range req.Resources {
		out := kmsg.DescribeConfigsResponseResource{
			ResourceType: requested.ResourceType, ResourceName: requested.ResourceName,
		}
		var all []config
		err := errResponseFull
		if c.ResponseBytes < maxResponseBytes {
			all, err = s.readConfigs(ctx, c, requested)
		}
		out.ErrorCode, out.ErrorMessage = report(ctx, c, err)
		out.Configs = selectConfigs(c, all, requested.ConfigNames, req.IncludeSynonyms)
		if err := reserveConfigs(c, out.Configs); err != nil {
			return err
		}
		res.Resources = append(res.Resources, out)
	}
	return nil
}

// selectConfigs returns the named settings, or all if there are no names.
func selectConfigs(c *kafka.Call, all []config, names []string, withSynonyms bool) (selected []config) {
	isDetailed := c.ResponseBytes < maxDetailedBytes
	for _, e := range all {
		setting, _ := override.FindSetting(e.Name)
		isDetail := e.IsDefault && setting.IsInert
		isWanted := slices.Contains(names, e.Name) || (len(names) == 0 && (isDetailed || !isDetail))
		if !withSynonyms || !isDetailed {
			e.ConfigSynonyms = nil
		}
		if isWanted {
			selected = append(selected, e)
		}
	}
	return selected
}

func reserveConfigs(c *kafka.Call, configs []config) error {
	entries, bytes := len(configs), 0
	for _, e := range configs {
		bytes += len(e.Name) + len(*e.Value) + len(*cmp.Or(e.Documentation, new("")))
		entries += len(e.ConfigSynonyms)
		for _, synonym := range e.ConfigSynonyms {
			bytes += len(synonym.Name) + len(*synonym.Value)
		}
	}
	return c.ReserveEntries(entries, bytes)
}

// readConfigs shows values of a policy, so it needs a grant that DescribePolicy accepts.
func (s service) readConfigs(
	ctx context.Context, c *kafka.Call, requested kmsg.DescribeConfigsRequestResource,
) ([]config, error) {
	if requested.ResourceType == kmsg.ConfigResourceTypeBroker {
		actions := []access.Action{access.Manage, access.View, access.ClusterDescribeConfigs}
		if err := c.Ticket.Require(ctx, access.Need{Actions: actions, AnyName: true}); err != nil {
			return nil, err
		}
		return s.listBrokerConfigs(c, requested.ResourceName), nil
	}
	if requested.ResourceType != kmsg.ConfigResourceTypeTopic {
		return nil, kafka.Fail(kerr.InvalidRequest, "only topics and brokers have a configuration")
	}
	t, err := s.readTopic(ctx, c, requested.ResourceName, access.ToDescribeConfigs...)
	if err != nil {
		return nil, err
	}
	state, err := s.ControlPlane.ReadState(ctx) // Connect refuses to start on a wrong cleanup.policy
	if err != nil {
		return nil, err
	}
	return listTopicConfigs(state, t), nil
}

// completeOverrides returns the value of each override, with the policy as the default.
func completeOverrides(state *root.State, t *metadata.Topic) override.Set {
	policy, _ := state.NamedPolicy(t.Policy) // a missing one deletes nothing, like the zero value
	return t.Overrides.Complete(policy.Tiers(), t.Partitions.Count)
}

// listBrokerConfigs returns the settings that tools read, with the values of the default policy.
func (s service) listBrokerConfigs(c *kafka.Call, nodeID string) []config {
	state := s.ControlPlane.CachedState()
	all := []config{
		newConstant("auto.create.topics.enable", strconv.FormatBool(s.cfg.AutoCreate), kmsg.ConfigTypeBoolean),
		newNumber("default.replication.factor", state.Policy.ReplicationFactor),
		newConstant("delete.topic.enable", "true", kmsg.ConfigTypeBoolean),
		newConstant("inter.broker.protocol.version", protocolVersion, kmsg.ConfigTypeString),
		newNumber("num.partitions", int(s.Server.DefaultPartitions())),
	}
	for _, b := range c.Nodes().Brokers {
		if b.Rack != nil && strconv.Itoa(int(b.NodeID)) == nodeID {
			all = append(all, newConstant("broker.rack", *b.Rack, kmsg.ConfigTypeString))
		}
	}
	defaults := listDefaults(state, &metadata.Topic{})
	for _, setting := range override.ListSettings() {
		if value, hasDefault := defaults[setting.Name]; hasDefault && setting.Synonym != "" {
			all = append(all, newConstant(setting.Synonym, value, configTypes[setting.Type]))
		}
	}
	slices.SortFunc(all, func(a, b config) int { return cmp.Compare(a.Name, b.Name) })
	return all
}

var configTypes = map[override.Type]kmsg.ConfigType{
	override.String: kmsg.ConfigTypeString, override.Boolean: kmsg.ConfigTypeBoolean,
	override.Int: kmsg.ConfigTypeInt, override.Long: kmsg.ConfigTypeLong,
	override.Ratio: kmsg.ConfigTypeDouble, override.List: kmsg.ConfigTypeList,
}

// listDefaults returns the value that each of Kafka's settings has if a topic does not declare it.
func listDefaults(state *root.State, t *metadata.Topic) map[string]string {
	policy, _ := state.PolicyOf(t)
	named, _ := state.NamedPolicy(t.Policy)
	defaults := override.Set{}.Complete(named.Tiers(), t.Partitions.Count).Texts()
	defaults[override.NameMessageBytes] = strconv.Itoa(int(policy.RecordLimit()))
	defaults["segment.bytes"] = strconv.FormatUint(min(policy.SegmentMaxBytes, math.MaxInt32), 10)
	defaults["segment.ms"] = strconv.FormatInt(policy.SegmentMaxAge.Milliseconds(), 10)
	defaults[override.NameInSync] = strconv.Itoa(min(policy.Quorum(), kafka.CountReplicas(state, t)))
	defaults[override.NameTombstones] = override.Unlimited
	if named.TombstoneRetention.On {
		defaults[override.NameTombstones] = strconv.FormatInt(named.TombstoneRetention.Value.Milliseconds(), 10)
	}
	for _, setting := range override.ListSettings() {
		if setting.Scope == override.Standard {
			defaults[setting.Name] = cmp.Or(defaults[setting.Name], setting.Default)
		}
	}
	return defaults
}

// listTopicConfigs returns what was declared for a topic, and otherwise what applies to it.
func listTopicConfigs(state *root.State, t *metadata.Topic) (all []config) {
	defaults, own := listDefaults(state, t), t.Overrides.Texts()
	// A restore or a native client can have changed the cleanup policy since.
	spelled, err := t.Overrides.With(changes{override.NameCleanup: own[override.NameCleanupText]})
	if err == nil && spelled == t.Overrides {
		own[override.NameCleanup] = own[override.NameCleanupText]
	}
	for _, setting := range override.ListSettings() {
		inherited, hasDefault := defaults[setting.Name]
		declared, isDeclared := own[setting.Name]
		if setting.Scope == override.Native || (!hasDefault && !isDeclared) {
			continue
		}
		e := newConstant(setting.Name, inherited, configTypes[setting.Type])
		e.ReadOnly = false
		if isDeclared {
			e.Value, e.IsDefault, e.Source = &declared, false, kmsg.ConfigSourceDynamicTopicConfig
			e.ConfigSynonyms = []synonym{{Name: e.Name, Value: e.Value, Source: e.Source}}
		}
		if hasDefault && setting.Synonym != "" {
			e.ConfigSynonyms = append(e.ConfigSynonyms,
				synonym{Name: setting.Synonym, Value: &inherited, Source: kmsg.ConfigSourceDefaultConfig})
		}
		if setting.IsInert && isDeclared {
			e.Documentation = new(noEffect)
		}
		all = append(all, e)
	}
	return all
}

func newConstant(name, value string, kind kmsg.ConfigType) config {
	return config{
		Name:       name,
		Value:      &value,
		ConfigType: kind,
		ReadOnly:   true,
		IsDefault:  true,
		Source:     kmsg.ConfigSourceDefaultConfig,
	}
}

func newNumber(name string, value int) config {
	return newConstant(name, strconv.Itoa(value), kmsg.ConfigTypeInt)
}
