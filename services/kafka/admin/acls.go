package admin

import (
	"context"
	"errors"
	"net/url"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/gate"
	"github.com/malachilog/malachi/services/kafka"
)

// resource is what an ACL applies to.
type resource struct {
	kind    kmsg.ACLResourceType
	pattern kmsg.ACLResourcePatternType
	name    string
}

// acl allows one operation to a user, from any host.
type acl struct {
	resource
	operation kmsg.ACLOperation
	principal string
}

// denyCluster gives a denial the code of calls about the whole cluster.
func denyCluster(err error) error {
	if denial, ok := errors.AsType[*access.Denial](err); ok {
		return kafka.Fail(kerr.ClusterAuthorizationFailed, "%s", denial.Text)
	}
	return err
}

// describeACLs shows the grants of all users to an admin. Others get an empty list unless the
// cluster enforces access control, since no grant restricts them then.
func (s service) describeACLs(
	ctx context.Context, c *kafka.Call, req *kmsg.DescribeACLsRequest, res *kmsg.DescribeACLsResponse,
) error {
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	indexes := map[resource]int{}
	for page := new(v1.PageRequest); ; {
		listed, err := kafka.CallNative(ctx, c, api.AccessServiceListUsersProcedure, s.Access.ListUsers,
			&v1.ListUsersRequest{Page: page})
		if _, denied := errors.AsType[*access.Denial](err); denied &&
			s.ControlPlane.CachedState().Access.Mode() != access.Enforce {
			return nil
		}
		if res.ErrorCode, res.ErrorMessage = report(ctx, c, denyCluster(err)); err != nil {
			res.Resources = nil
			return nil
		}
		for _, user := range listed.GetUsers() {
			for _, a := range listACLs(user) {
				if !a.passes(req) {
					continue
				}
				if err := c.ReserveEntries(1, len(a.name)+len(a.principal)); err != nil {
					return err
				}
				i, known := indexes[a.resource]
				if !known {
					i, indexes[a.resource] = len(res.Resources), len(res.Resources)
					res.Resources = append(res.Resources, kmsg.DescribeACLsResponseResource{
						ResourceType: a.kind, ResourceName: a.name, ResourcePatternType: a.pattern,
					})
				}
				res.Resources[i].ACLs = append(res.Resources[i].ACLs, kmsg.DescribeACLsResponseResourceACL{
					Principal:      a.principal,
					Host:           "*",
					Operation:      a.operation,
					PermissionType: kmsg.ACLPermissionTypeAllow,
				})
			}
		}
		if page.PageToken = listed.GetNextPageToken(); page.PageToken == "" {
			return nil
		}
	}
}

// listACLs translates a user's grants into the closest ACLs. A policy grant has none.
func listACLs(user *v1.User) (out []acl) {
	principal, seen := "User:"+user.GetName(), map[acl]bool{}
	if user.GetName() == access.Anonymous {
		principal = "User:ANONYMOUS"
	}
	allow := func(kind kmsg.ACLResourceType, pattern string, operations ...kmsg.ACLOperation) {
		on := resource{kind, kmsg.ACLResourcePatternTypeLiteral, pattern}
		if prefix, ok := strings.CutSuffix(pattern, "*"); ok && prefix != "" {
			on.pattern, on.name = kmsg.ACLResourcePatternTypePrefixed, prefix
		}
		on.name, _ = url.PathUnescape(on.name) // the grant is valid
		for _, operation := range operations {
			if a := (acl{on, operation, principal}); !seen[a] {
				seen[a], out = true, append(out, a)
			}
		}
	}
	const topic, group, cluster = kmsg.ACLResourceTypeTopic, kmsg.ACLResourceTypeGroup, kmsg.ACLResourceTypeCluster
	const transactionalID = kmsg.ACLResourceTypeTransactionalId
	grants, _ := gate.ParseGrants(user.GetGrants()) // they are stored, and so valid
	for _, g := range grants {
		switch g.Action {
		case access.Write:
			allow(topic, g.Name, kmsg.ACLOperationWrite)
		case access.Read, access.Consume:
			allow(topic, g.Name, kmsg.ACLOperationRead)
		case access.Manage:
			allow(topic, g.Name, kmsg.ACLOperationCreate, kmsg.ACLOperationDelete, kmsg.ACLOperationAlter,
				kmsg.ACLOperationAlterConfigs)
		case access.Group:
			allow(group, g.Name, kmsg.ACLOperationRead, kmsg.ACLOperationDelete)
		case access.Transaction:
			allow(transactionalID, g.Name, kmsg.ACLOperationWrite, kmsg.ACLOperationDescribe)
		case access.View, access.Operate:
			allow(cluster, "kafka-cluster", kmsg.ACLOperationDescribe, kmsg.ACLOperationDescribeConfigs)
			allow(topic, "*", kmsg.ACLOperationDescribe, kmsg.ACLOperationDescribeConfigs)
			allow(group, "*", kmsg.ACLOperationDescribe)
			allow(transactionalID, "*", kmsg.ACLOperationDescribe)
		case access.Admin:
			allow(cluster, "kafka-cluster", kmsg.ACLOperationAll)
			allow(topic, "*", kmsg.ACLOperationAll)
			allow(group, "*", kmsg.ACLOperationAll)
			allow(transactionalID, "*", kmsg.ACLOperationAll)
		case access.Policy:
		}
	}
	return out
}

// passes reports whether an ACL meets the filter of a request.
func (a acl) passes(f *kmsg.DescribeACLsRequest) bool {
	is := func(filter *string, value string) bool { return filter == nil || *filter == value }
	named := is(f.ResourceName, a.name)
	switch f.ResourcePatternType {
	case kmsg.ACLResourcePatternTypeAny:
	case kmsg.ACLResourcePatternTypeMatch: // all that apply to the name
		named = named || a.name == "*" ||
			a.pattern == kmsg.ACLResourcePatternTypePrefixed && strings.HasPrefix(*f.ResourceName, a.name)
	default:
		named = named && f.ResourcePatternType == a.pattern
	}
	return named && is(f.Principal, a.principal) && is(f.Host, "*") &&
		(f.ResourceType == kmsg.ACLResourceTypeAny || f.ResourceType == a.kind) &&
		(f.Operation == kmsg.ACLOperationAny || f.Operation == a.operation) &&
		(f.PermissionType == kmsg.ACLPermissionTypeAny || f.PermissionType == kmsg.ACLPermissionTypeAllow)
}
