package gate

// This file has the needs of the native calls that can do more than the Kafka call for which an ACL
// stands. ACLs allow only the requests that do no more.

import (
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// setsOnly reports whether a request sets no other fields than these. A field that is added later
// therefore needs a grant.
func setsOnly(request proto.Message, names ...protoreflect.Name) bool {
	for field := range request.ProtoReflect().Range {
		if !slices.Contains(names, field.Name()) {
			return false
		}
	}
	return true
}

// hasNativeOverride reports whether any override is one that no Kafka call can change.
func hasNativeOverride(overrides map[string]string) bool {
	for name := range overrides {
		setting, _ := override.FindSetting(override.StoredName(name))
		isTranslated := name == override.NameReplicas || name == override.NameCleanupText
		if setting.Scope == override.Native && !isTranslated {
			return true
		}
	}
	return false
}

func needPolicy(name string) []access.Need {
	if name == "" || name == root.DefaultPolicy {
		return nil
	}
	return []access.Need{{Actions: anyOf(access.Policy), Name: name}}
}

func onNewTopic(actions []access.Action, request any, _ admission.Call) []access.Need {
	r := request.(*v1.CreateTopicRequest)
	isAsInKafka := !hasNativeOverride(r.GetOverrides()) && setsOnly(r, "name", "nonce", "if_not_exists", "policy",
		"initial_ranges", "kafka_partitions", "partitioner", "overrides")
	needs := []access.Need{{Actions: actions, Name: r.GetName(), GrantsOnly: !isAsInKafka}}
	if r.GetIfNotExists() { // the response can describe another user's topic
		needs = append(needs, access.Need{Actions: access.ToSeeTopic, Name: r.GetName()})
	}
	return append(needs, needPolicy(r.GetPolicy())...)
}

func onNewMirror(actions []access.Action, request any, call admission.Call) []access.Need {
	return append(onTopic(actions, request, call), needPolicy(request.(*v1.CreateMirrorRequest).GetPolicy())...)
}

func onCheckedMirror(actions []access.Action, request any, call admission.Call) []access.Need {
	return onNewMirror(actions, request.(*v1.CheckMirrorRequest).GetCreation(), call)
}

func onWritableTopic(actions []access.Action, request any, call admission.Call) []access.Need {
	return append(onTopic(actions, request, call), onTopic(access.ToWrite, request, call)...)
}

// onTopicUpdate leaves it to the handler to require a grant for converting an elastic topic.
func onTopicUpdate(_ []access.Action, request any, _ admission.Call) (needs []access.Need) {
	r := request.(*v1.UpdateTopicRequest)
	need := func(byACL ...access.Action) {
		needs = append(needs, access.Need{Actions: append(anyOf(access.Manage), byACL...), Name: r.GetName()})
	}
	addsPartitions := r.GetKafkaPartitions() > 0 &&
		setsOnly(r, "name", "uid", "expect_meta_version", "kafka_partitions", "accept", "previewed", "declarative")
	changesSettings := len(r.GetOverrides()) > 0 && !hasNativeOverride(r.GetOverrides()) &&
		setsOnly(r, "name", "uid", "expect_meta_version", "overrides", "allow_hold",
			"accept", "previewed", "declarative")
	_, reassigns := r.GetOverrides()[override.NameReplicas]
	switch {
	case addsPartitions:
		need(access.TopicAlter)
	case changesSettings && !reassigns:
		need(access.TopicAlterConfigs)
	case changesSettings && len(r.GetOverrides()) == 1:
		need(access.ClusterAlter)
	case reassigns: // other changes must not get it past a DENY ACL
		need()
		need(access.ClusterAlter)
	default:
		need()
	}
	return append(needs, needPolicy(r.GetPolicy())...)
}

// onTopicPreview admits whoever may view the cluster, or change the topic in this way. A preview
// needs no grant for a policy, so that a plan can run with fewer grants than its apply.
func onTopicPreview(actions []access.Action, request any, call admission.Call) []access.Need {
	need := onTopicUpdate(actions, request.(*v1.PreviewTopicRequest).GetUpdate(), call)[0]
	need.Actions = append(need.Actions, access.View)
	return []access.Need{need}
}

// onDeletedTopic follows Kafka, which deletes no topic for a caller who is denied DESCRIBE on it.
func onDeletedTopic(actions []access.Action, request any, call admission.Call) []access.Need {
	return append(onTopic(actions, request, call), onTopic(access.ToSeeTopic, request, call)...)
}

// onDeletedGroup follows Kafka's OffsetDelete, which also needs READ on the topic. Otherwise an ACL
// for a group's name would reach the native groups of that name in the topics of other tenants.
func onDeletedGroup(actions []access.Action, request any, call admission.Call) []access.Need {
	if !call.Nested { // a nested call is a part of Kafka's DeleteGroups or OffsetDelete
		actions = anyOf(access.Consume, access.Manage, access.OffsetsDelete)
	}
	needs := onTopic(actions, request, call)
	needs[0].GrantsOnly = request.(*v1.DeleteGroupRequest).GetForce() // Kafka deletes no group that has members
	return needs
}
