package gate

import (
	"maps"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
)

// example is a call that stands for an action. Its rule decides, so clients see what is enforced.
type example struct {
	route string
	// request is needed only if the rule's needs depend on more than names.
	request any
}

var examples = map[v1.Permissions_Action]example{
	v1.Permissions_VIEW_CLUSTER:       {route: api.AdminServiceGetClusterStatusProcedure},
	v1.Permissions_OPERATE_CLUSTER:    {route: api.AdminServiceSetBrokerStateProcedure},
	v1.Permissions_ADMINISTER_CLUSTER: {route: api.AdminServiceUpdatePolicyProcedure},
	v1.Permissions_MANAGE_USERS:       {route: api.AccessServicePutUserProcedure},
	v1.Permissions_SEE_POLICIES:       {api.AdminServiceListPoliciesProcedure, &v1.ListPoliciesRequest{}},
	v1.Permissions_SEE_TOPIC:          {route: api.AdminServiceDescribeTopicProcedure},
	v1.Permissions_INSPECT_TOPIC:      {route: api.AdminServiceGetStorageMapProcedure},
	v1.Permissions_CREATE_TOPIC:       {route: api.AdminServiceCreateTopicProcedure},
	v1.Permissions_MANAGE_TOPIC:       {route: api.CompactionServiceEraseKeyProcedure},
	v1.Permissions_DELETE_TOPIC:       {route: api.AdminServiceDeleteTopicProcedure},
	v1.Permissions_READ_RECORDS:       {route: api.FetchServiceFetchProcedure},
	v1.Permissions_WRITE_RECORDS:      {route: api.ProduceServiceProduceProcedure},
	v1.Permissions_SEE_GROUP:          {route: api.GroupServiceDescribeGroupProcedure},
	v1.Permissions_RESET_GROUP:        {route: api.GroupServiceResetGroupProcedure},
	v1.Permissions_SEE_SCHEMAS:        {api.SchemaServiceGetSchemaProcedure, &v1.GetSchemaRequest{}},
	v1.Permissions_CHANGE_SUBJECT:     {route: "PUT /config/{subject}"},

	v1.Permissions_ADD_PARTITIONS: {
		api.AdminServiceUpdateTopicProcedure, &v1.UpdateTopicRequest{KafkaPartitions: new(int32(2))},
	},
	v1.Permissions_CHANGE_OVERRIDES: {
		api.AdminServiceUpdateTopicProcedure, &v1.UpdateTopicRequest{Overrides: map[string]string{"retention.ms": "1"}},
	},
}

// findNeed returns what the call needs for the names of a request.
func (e example) findNeed(names *v1.WhoAmIRequest) access.Need {
	r := rules[e.route]
	n := access.Need{Actions: r.actions}
	if e.request != nil {
		n = r.needs(r.actions, e.request, admission.Call{})[0]
	}
	n.Name = names.GetTopic()
	if r == changeSubject {
		n.Name = access.EscapeGroup(names.GetSchemaSubject())
	}
	n.AnyName = n.AnyName || n.Name == ""
	n.Group = access.EscapeGroup(names.GetGroup())
	n.AnyGroup = n.Group == ""
	return n
}

// ListPermissions returns what a caller may do with the names of a request, and with policies.
func ListPermissions(c access.Caller, mode access.Mode, names *v1.WhoAmIRequest, policies []string) *v1.Permissions {
	out := &v1.Permissions{}
	for _, action := range slices.Sorted(maps.Keys(examples)) {
		e := examples[action]
		isGranted := c.May(e.findNeed(names))
		if !isGranted && (mode == access.Enforce || rules[e.route].everyMode) {
			continue
		}
		out.Allowed = append(out.Allowed, action)
		if !isGranted && mode == access.Audit {
			out.Audited = append(out.Audited, action)
		}
	}
	if !slices.Contains(out.Allowed, v1.Permissions_SEE_POLICIES) {
		return out
	}
	for _, name := range policies {
		if needs := needPolicy(name); mode != access.Enforce || len(needs) == 0 || c.May(needs[0]) {
			out.Policies = append(out.Policies, name)
		}
	}
	return out
}
