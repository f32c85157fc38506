package access

import "strings"

// The actions that ACLs allow. They are narrower than those of grants, and are never stored.
//
// A Need lists both kinds. ACLs meet only these, so a call is closed to ACLs until its need names
// the operations that Kafka requires for the same effect.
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

// narrowest returns what the term of a need asks for, in the form that ACLs.allows takes.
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
func (t term) isOnAnyName(n Need) bool { return n.AnyName || (t.onGroup && n.AnyGroup) }

// meet reports whether the ACLs of one principal allow any action of a need.
func (as ACLs) meet(n Need) bool {
	if len(as) == 0 {
		return false
	}
	for _, action := range n.Actions {
		if action.IsOfACLs() && as.meetAll(terms[action], n) {
			return true
		}
	}
	return false
}

func (as ACLs) meetAll(all []term, n Need) bool {
	for _, t := range all {
		var isMet bool
		if t.isOnAnyName(n) {
			isMet = as.allowsAny(t.resource, t.operation)
		} else {
			isMet = as.allows(t.narrowest(n))
		}
		if !isMet {
			return false
		}
	}
	return true
}

// describeACLs names the ACLs that would meet the need, or returns "" if none can.
func (n Need) describeACLs() string {
	for _, action := range n.Actions {
		if !action.IsOfACLs() {
			continue
		}
		var parts []string
		for _, t := range terms[action] {
			if t.isOnAnyName(n) && t.resource != ResourceCluster {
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
