package access

import (
	"slices"
	"strings"
)

// The actions that ACLs allow. They are narrower than those of grants, and are never stored.
//
// A Need lists both kinds. ACLs meet only these, so a call is closed to ACLs until its need names
// the operations that Kafka requires for the same effect. Denying the first of them also limits
// the grants: see Need.listEffects.
const (
	TopicRead Action = iota + firstACLAction
	TopicWrite
	TopicCreate
	TopicDelete
	TopicAlter
	TopicDescribe
	TopicDescribeConfigs
	TopicAlterConfigs

	GroupRead
	GroupDelete
	GroupDescribe

	// These four are about the offsets of Need.Group in the topic Need.Name.

	OffsetsCommit
	OffsetsDescribe
	OffsetsDelete
	OffsetsDeleteWithGroup

	TransactionWrite
	TransactionDescribe

	ClusterCreate
	ClusterAlter
	ClusterDescribe
	ClusterDescribeConfigs
	ClusterIdempotentWrite
)

const firstACLAction Action = 64

// The actions of needs that several packages have. The slices must not be modified.
var (
	// ToWrite allows producing to a topic, and ToRead reading its records.
	ToWrite = []Action{Write, TopicWrite}
	ToRead  = []Action{Read, TopicRead}
	// ToSeeTopic allows knowing a topic and its offsets.
	ToSeeTopic = []Action{Read, Write, Manage, View, TopicDescribe}
	// ToCreateTopic allows creating a topic.
	ToCreateTopic = []Action{Manage, TopicCreate, ClusterCreate}
	// ToDescribeConfigs allows seeing a topic's settings together with the values of its policy.
	ToDescribeConfigs = []Action{Manage, View, TopicDescribeConfigs}
)

var toAdminister = Need{Actions: []Action{Admin}}

// term is one operation that an action requires.
type term struct {
	resource  Resource
	operation Operation
	onGroup   bool // it applies to Need.Group instead of Need.Name
}

// terms lists, for each action, the operations that ACLs must all allow.
var terms = [...][]term{
	TopicRead:            {{ResourceTopic, OpRead, false}},
	TopicWrite:           {{ResourceTopic, OpWrite, false}},
	TopicCreate:          {{ResourceTopic, OpCreate, false}},
	TopicDelete:          {{ResourceTopic, OpDelete, false}},
	TopicAlter:           {{ResourceTopic, OpAlter, false}},
	TopicDescribe:        {{ResourceTopic, OpDescribe, false}},
	TopicDescribeConfigs: {{ResourceTopic, OpDescribeConfigs, false}},
	TopicAlterConfigs:    {{ResourceTopic, OpAlterConfigs, false}},

	GroupRead:     {{ResourceGroup, OpRead, false}},
	GroupDelete:   {{ResourceGroup, OpDelete, false}},
	GroupDescribe: {{ResourceGroup, OpDescribe, false}},

	OffsetsCommit:          {{ResourceTopic, OpRead, false}, {ResourceGroup, OpRead, true}},
	OffsetsDescribe:        {{ResourceTopic, OpDescribe, false}, {ResourceGroup, OpDescribe, true}},
	OffsetsDelete:          {{ResourceTopic, OpRead, false}, {ResourceGroup, OpDelete, true}},
	OffsetsDeleteWithGroup: {{ResourceGroup, OpDelete, true}},

	TransactionWrite:    {{ResourceTransactionalID, OpWrite, false}},
	TransactionDescribe: {{ResourceTransactionalID, OpDescribe, false}},

	ClusterCreate:          {{ResourceCluster, OpCreate, false}},
	ClusterAlter:           {{ResourceCluster, OpAlter, false}},
	ClusterDescribe:        {{ResourceCluster, OpDescribe, false}},
	ClusterDescribeConfigs: {{ResourceCluster, OpDescribeConfigs, false}},
	ClusterIdempotentWrite: {{ResourceCluster, OpIdempotentWrite, false}},
}

// IsOfACLs reports whether ACLs allow the action, rather than grants.
func (a Action) IsOfACLs() bool { return a >= firstACLAction && int(a) < len(terms) }

// narrowest returns what the term of a need asks for, in the form that ACLs.find takes.
func (t term) narrowest(n Need) ACL {
	pattern := n.Name
	if t.onGroup {
		pattern = n.Group
	}
	if t.resource == ResourceCluster {
		pattern = ClusterName
	}
	name, isPrefix := strings.CutSuffix(pattern, wildcard)
	return ACL{Resource: t.resource, Operation: t.operation, Prefixed: isPrefix, Name: unescape(name)}
}

// isOnAnyName reports whether an ACL for any name meets the term of a need.
func (t term) isOnAnyName(n Need) bool {
	return t.resource != ResourceCluster && (n.AnyName || (t.onGroup && n.AnyGroup))
}

// These tables have the possible effects of a call that Kafka lacks, by the first action of its
// need. Policies and subjects are not resources of ACLs.
var (
	effectsOnCluster = map[Action][]Action{View: {ClusterDescribe}, Operate: {ClusterAlter}}
	effectsOnName    = map[Action][]Action{
		Write: {TopicWrite}, Read: {TopicRead}, Consume: {OffsetsCommit}, View: {TopicDescribe},
		Group: {GroupDescribe}, Transaction: {TransactionDescribe},
		// An erasure deletes records, for example, and so can a new policy.
		Manage: {TopicCreate, TopicDelete, TopicAlter, TopicAlterConfigs},
	}
)

// listEffects returns the actions of ACLs that describe a call. A grant allows the call only if
// none of them is denied.
func (n Need) listEffects() []Action {
	var inKafka []Action
	if i := slices.IndexFunc(n.Actions, Action.IsOfACLs); i >= 0 {
		inKafka = n.Actions[i : i+1]
	}
	isOnResource := len(inKafka) > 0 && terms[inKafka[0]][0].resource != ResourceCluster
	switch {
	case len(n.Actions) == 1 && n.Actions[0].OnCluster():
		return effectsOnCluster[n.Actions[0]]
	case len(n.Actions) == 0, n.AnyName && isOnResource: // each name that is used gets its own check
		return nil
	case n.AnyName, isOnResource:
		return inKafka
	}
	return slices.Concat(inKafka, effectsOnName[n.Actions[0]])
}

// describeACLs names the ACLs that would meet the need, or returns "" if none can.
func (n Need) describeACLs() string {
	for _, action := range n.Actions {
		if !action.IsOfACLs() || n.GrantsOnly {
			continue
		}
		var parts []string
		for _, t := range terms[action] {
			if t.isOnAnyName(n) {
				parts = append(parts, t.operation.String()+" on any "+t.resource.String())
			} else {
				parts = append(parts, t.narrowest(n).String())
			}
		}
		return strings.Join(parts, " and ")
	}
	return ""
}

// Need returns the need of a caller who puts the grant into a token. ACLs meet it if they allow the
// grant's main use. That is safe, because each call of the token must also be allowed to its user.
// For the same reason, the grant may include some names that the user is denied.
func (g Grant) Need() Need {
	n := Need{Actions: []Action{g.Action}, Name: g.Name, Group: g.Group}
	uses := map[Action]Action{
		Write: TopicWrite, Read: TopicRead, Consume: OffsetsCommit, Group: GroupRead, Transaction: TransactionWrite,
	}
	if use, has := uses[g.Action]; has {
		n.Actions = append(n.Actions, use)
	}
	return n
}
