package admin

import (
	"net/url"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
)

// shownACL is an ACL that Kafka's tools see.
type shownACL struct {
	access.ACL
	// grant is what the ACL stands for. It is zero if the ACL was declared.
	grant access.Grant
}

// translateGrants returns the closest ACLs for a user's grants, without repeats. The grants for
// policies and subjects have none.
func translateGrants(user *v1.User) (out []shownACL) {
	seen := map[access.ACL]bool{}
	const topic, group, cluster = access.ResourceTopic, access.ResourceGroup, access.ResourceCluster
	const transactionalID = access.ResourceTransactionalID
	grants, _ := gate.ParseGrants(user.GetGrants()) // they are stored, and so valid
	for _, g := range grants {
		allow := func(r access.Resource, pattern string, operations ...access.Operation) {
			a := access.ACL{Principal: access.PrincipalOf(user.GetName()), Resource: r, Name: pattern}
			if prefix, ok := strings.CutSuffix(pattern, "*"); ok && prefix != "" {
				a.Prefixed, a.Name = true, prefix
			}
			a.Name, _ = url.PathUnescape(a.Name) // the grant is valid
			for _, a.Operation = range operations {
				if !seen[a] {
					seen[a] = true
					out = append(out, shownACL{a, g})
				}
			}
		}
		switch g.Action {
		case access.Write:
			allow(topic, g.Name, access.OpWrite)
		case access.Read, access.Consume:
			allow(topic, g.Name, access.OpRead)
		case access.Manage:
			allow(topic, g.Name, access.OpCreate, access.OpDelete, access.OpAlter, access.OpAlterConfigs)
		case access.Group:
			allow(group, g.Name, access.OpRead, access.OpDelete)
		case access.Transaction:
			allow(transactionalID, g.Name, access.OpWrite, access.OpDescribe)
		case access.View, access.Operate:
			allow(cluster, access.ClusterName, access.OpDescribe, access.OpDescribeConfigs)
			allow(topic, "*", access.OpDescribe, access.OpDescribeConfigs)
			allow(group, "*", access.OpDescribe)
			allow(transactionalID, "*", access.OpDescribe)
		case access.Admin:
			allow(cluster, access.ClusterName, access.OpAll)
			allow(topic, "*", access.OpAll)
			allow(group, "*", access.OpAll)
			allow(transactionalID, "*", access.OpAll)
		default:
		}
	}
	return out
}
