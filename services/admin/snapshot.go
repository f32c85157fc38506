package admin

import (
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
)

// ListPoliciesOf lists all policies of a state, which need not be the current one.
func ListPoliciesOf(st *root.State) *v1.ListPoliciesResponse {
	out := &v1.ListPoliciesResponse{}
	for _, p := range st.Policies {
		out.Policies = append(out.Policies, policyToProto(st, p))
	}
	return out
}

// ListTopicsOf lists the users' topics in a shard's state, which need not be the current one.
func ListTopicsOf(v *metadata.View) *v1.ListTopicsResponse {
	out := &v1.ListTopicsResponse{}
	for t := range v.Topics {
		if !t.IsStaging() {
			out.Topics = append(out.Topics, topicToProto(t))
		}
	}
	return out
}
