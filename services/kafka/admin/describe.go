package admin

import (
	"context"
	"maps"
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/override"
)

// protocolVersion is the Kafka release whose calls tools may expect. It is the last that has the
// setting inter.broker.protocol.version, and the last without the new group protocol.
const protocolVersion = "3.9-IV0"

const noEffect = "Malachi stores this setting, but it has no effect."

// maxResponseBytes is the size above which a request describes no more resources. That is about
// 6,000 topics.
const maxResponseBytes = 4 << 20

var errResponseFull = kafka.Fail(kerr.RequestTimedOut, "the response is full: describe fewer resources at a time")

type config = kmsg.DescribeConfigsResponseResourceConfig

func (s service) describeConfigs(
	ctx context.Context, c *kafka.Call, req *kmsg.DescribeConfigsRequest, res *kmsg.DescribeConfigsResponse,
) error {
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	for _, asked := range req.Resources {
		out := kmsg.DescribeConfigsResponseResource{ResourceType: asked.ResourceType, ResourceName: asked.ResourceName}
		var all []config
		err := errResponseFull
		if c.ResponseBytes < maxResponseBytes {
			all, err = s.readConfigs(ctx, c, asked)
		}
		out.ErrorCode, out.ErrorMessage = report(ctx, c, err)
		out.Configs = slices.DeleteFunc(all, func(e config) bool {
			return len(asked.ConfigNames) > 0 && !slices.Contains(asked.ConfigNames, e.Name)
		})
		if err := reserveConfigs(c, out.Configs); err != nil {
			return err
		}
		res.Resources = append(res.Resources, out)
	}
	return nil
}

func reserveConfigs(c *kafka.Call, configs []config) error {
	bytes := 0
	for _, e := range configs {
		bytes += len(e.Name) + len(*e.Value)
	}
	return c.ReserveEntries(len(configs), bytes)
}

// readConfigs shows values of a policy, so it needs a grant that DescribePolicy accepts.
func (s service) readConfigs(
	ctx context.Context, c *kafka.Call, asked kmsg.DescribeConfigsRequestResource,
) ([]config, error) {
	actions := []access.Action{access.Manage, access.View}
	if asked.ResourceType == kmsg.ConfigResourceTypeBroker {
		if err := c.Ticket.Require(ctx, access.Need{Actions: actions, AnyName: true}); err != nil {
			return nil, err
		}
		return s.listBrokerConfigs(), nil
	}
	if asked.ResourceType != kmsg.ConfigResourceTypeTopic {
		return nil, kafka.Fail(kerr.InvalidRequest, "only topics and brokers have a configuration")
	}
	t, err := s.readTopic(ctx, c, asked.ResourceName, actions...)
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
func (s service) listBrokerConfigs() []config {
	state := s.ControlPlane.CachedState()
	defaults := completeOverrides(state, &metadata.Topic{}).Texts()
	return []config{
		newConstant("auto.create.topics.enable", strconv.FormatBool(s.cfg.AutoCreate), kmsg.ConfigTypeBoolean),
		newNumber("default.replication.factor", state.Policy.ReplicationFactor),
		newConstant("delete.topic.enable", "true", kmsg.ConfigTypeBoolean),
		newConstant("inter.broker.protocol.version", protocolVersion, kmsg.ConfigTypeString),
		newConstant("log.cleanup.policy", defaults[override.NameCleanup], kmsg.ConfigTypeList),
		newConstant("log.retention.ms", defaults[override.NameMillis], kmsg.ConfigTypeLong),
		newNumber("message.max.bytes", storage.LimitRecord.Max),
		newNumber(override.NameInSync, state.Policy.Quorum()),
		newNumber("num.partitions", 1),
	}
}

// listTopicConfigs returns what was declared for a topic, and otherwise what applies to it.
func listTopicConfigs(state *root.State, t *metadata.Topic) []config {
	policy, _ := state.PolicyOf(t)
	effective, tombstones := completeOverrides(state, t).Texts(), override.Unlimited
	if policy.TombstoneRetention.On {
		tombstones = strconv.FormatInt(policy.TombstoneRetention.Value.Milliseconds(), 10)
	}
	all := []config{
		newConstant(override.NameCleanup, effective[override.NameCleanup], kmsg.ConfigTypeList),
		newConstant(override.NameBytes, effective[override.NameBytes], kmsg.ConfigTypeLong),
		newConstant(override.NameMillis, effective[override.NameMillis], kmsg.ConfigTypeLong),
		newNumber("max.message.bytes", storage.LimitRecord.Max),
		newConstant(override.NameTimestampType, "CreateTime", kmsg.ConfigTypeString),
		newNumber(override.NameInSync, min(policy.Quorum(), kafka.CountReplicas(state, t))),
		newConstant(override.NameCompactionLag, "0", kmsg.ConfigTypeLong),
		newConstant(override.NameTombstones, tombstones, kmsg.ConfigTypeLong),
	}
	own := t.Overrides.Texts()
	// A restore or a native client can have changed the cleanup policy since.
	if spelled, err := t.Overrides.With(changes{override.NameCleanup: own[override.NameCleanupText]}); err == nil &&
		spelled == t.Overrides {
		own[override.NameCleanup] = own[override.NameCleanupText]
	}
	for _, name := range slices.DeleteFunc(slices.Sorted(maps.Keys(own)), isHidden) {
		i := slices.IndexFunc(all, func(e config) bool { return e.Name == name })
		if i < 0 {
			i, all = len(all), append(all, newConstant(name, "", kmsg.ConfigTypeString))
		}
		all[i].Value, all[i].IsDefault, all[i].Source = new(own[name]), false, kmsg.ConfigSourceDynamicTopicConfig
		if override.IsInert(name) {
			all[i].Documentation = new(noEffect)
		}
	}
	for i := range all {
		all[i].ReadOnly = false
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
