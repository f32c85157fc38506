package admin

import (
	"context"
	"slices"
	"strconv"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/override"
)

// configsMemory is what the configuration of one resource takes in a response.
const configsMemory = 1 << 10

type config = kmsg.DescribeConfigsResponseResourceConfig

func (s service) describeConfigs(
	ctx context.Context, c *kafka.Call, req *kmsg.DescribeConfigsRequest, res *kmsg.DescribeConfigsResponse,
) error {
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	if !c.Ticket.ReserveResponse(len(req.Resources) * configsMemory) {
		return admission.ErrBudget
	}
	for _, asked := range req.Resources {
		out := kmsg.DescribeConfigsResponseResource{ResourceType: asked.ResourceType, ResourceName: asked.ResourceName}
		all, err := s.readConfigs(ctx, c, asked)
		out.ErrorCode, out.ErrorMessage = report(ctx, c, err)
		out.Configs = slices.DeleteFunc(all, func(e config) bool {
			return len(asked.ConfigNames) > 0 && !slices.Contains(asked.ConfigNames, e.Name)
		})
		res.Resources = append(res.Resources, out)
	}
	return nil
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
		return []config{
			newNumber("default.replication.factor", s.ControlPlane.CachedState().Policy.ReplicationFactor),
			newNumber("message.max.bytes", storage.LimitRecord.Max), newNumber("num.partitions", 1),
		}, nil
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

func listTopicConfigs(state *root.State, t *metadata.Topic) []config {
	own, all := t.Overrides.Texts(), completeOverrides(state, t).Texts()
	describe := func(name string, kind kmsg.ConfigType) config {
		e := newConstant(name, all[name], kind)
		if e.ReadOnly = false; own[name] != "" {
			e.IsDefault, e.Source = false, kmsg.ConfigSourceDynamicTopicConfig
		}
		return e
	}
	return []config{
		describe(override.NameCleanup, kmsg.ConfigTypeList),
		describe(override.NameBytes, kmsg.ConfigTypeLong),
		describe(override.NameMillis, kmsg.ConfigTypeLong),
		newNumber("max.message.bytes", storage.LimitRecord.Max),
		newConstant("message.timestamp.type", "CreateTime", kmsg.ConfigTypeString),
		// Metadata lists one replica, and tools compare the two.
		newNumber("min.insync.replicas", 1),
	}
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
