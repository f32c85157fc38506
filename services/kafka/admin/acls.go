package admin

import (
	"context"
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
)

// aclPageSize is how many ACLs one native call lists.
const aclPageSize = 1000

func isDenial(err error) bool {
	_, denied := errors.AsType[*access.Denial](err)
	return denied
}

// denyCluster gives a denial the code of calls about the whole cluster.
func denyCluster(err error) error {
	if denial, ok := errors.AsType[*access.Denial](err); ok {
		return kafka.Fail(kerr.ClusterAuthorizationFailed, "%s", denial.Text)
	}
	return err
}

// reportOnACL is report for an error about ACLs.
func reportOnACL(ctx context.Context, c *kafka.Call, err error) (int16, *string) {
	if errors.Is(err, storage.ErrTooLarge) {
		err = kafka.Fail(kerr.PolicyViolation, "%s", storage.Text(err))
	}
	return report(ctx, c, denyCluster(err))
}

// visitACLs calls visit once for each declared ACL, and stops at the first error. If there are
// none, an admin sees the ACLs that stand for grants instead. They are hidden otherwise, because a
// tool that deletes every ACL that it has not declared would never finish.
func (s service) visitACLs(ctx context.Context, c *kafka.Call, visit func(shownACL) error) error {
	page := &v1.PageRequest{PageSize: aclPageSize}
	hasDeclared := false
	for more := true; more; more = page.GetPageToken() != "" {
		listed, err := kafka.CallNative(ctx, c, api.AccessServiceListAclsProcedure, s.Access.ListAcls,
			&v1.ListAclsRequest{Page: page, AcceptDeny: true})
		if err != nil {
			return err
		}
		for _, a := range gate.ACLsIn(listed) {
			hasDeclared = true
			if err := visit(shownACL{ACL: a}); err != nil {
				return err
			}
		}
		page.PageToken = listed.GetNextPageToken()
	}
	if hasDeclared || !c.Ticket.Permits(access.Need{Actions: []access.Action{access.Admin}}) {
		return nil
	}
	var failure error
	err := listUsers(ctx, c, s.Access, "", func(u *v1.User) {
		for _, a := range translateGrants(u) {
			if failure == nil {
				failure = visit(a)
			}
		}
	})
	if isDenial(err) { // Permits allows everything unless the cluster enforces access control
		err = nil
	}
	return errors.Join(failure, err)
}

// describeACLs serves DescribeAcls. A caller who may not see ACLs gets an empty list unless the
// cluster enforces access control, since none restricts it then.
func (s service) describeACLs(
	ctx context.Context, c *kafka.Call, req *kmsg.DescribeACLsRequest, res *kmsg.DescribeACLsResponse,
) error {
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	filter := aclFilter{
		ResourceType: req.ResourceType, ResourceName: req.ResourceName, ResourcePatternType: req.ResourcePatternType,
		Principal: req.Principal, Host: req.Host, Operation: req.Operation, PermissionType: req.PermissionType,
	}
	indexes := map[access.ACL]int{} // by resource
	err := s.visitACLs(ctx, c, func(a shownACL) error {
		if !filter.matches(a.ACL) {
			return nil
		}
		resource := access.ACL{Resource: a.Resource, Prefixed: a.Prefixed, Name: a.Name}
		i, known := indexes[resource]
		if !known {
			i = len(res.Resources)
			indexes[resource] = i
			res.Resources = append(res.Resources, kmsg.DescribeACLsResponseResource{
				ResourceType: kmsg.ACLResourceType(a.Resource), ResourceName: a.Name,
				ResourcePatternType: patternOf(a.ACL),
			})
		}
		res.Resources[i].ACLs = append(res.Resources[i].ACLs, kmsg.DescribeACLsResponseResourceACL{
			Principal: a.Principal, Host: anyHost, Operation: kmsg.ACLOperation(a.Operation),
			PermissionType: permissionOf(a.ACL),
		})
		return c.ReserveEntries(1, len(a.Name)+len(a.Principal))
	})
	switch {
	case err == nil:
		return nil
	case errors.Is(err, kafka.ErrNoMemory):
		return err
	case !isDenial(err) || s.ControlPlane.CachedState().Access.Mode() == access.Enforce:
		res.ErrorCode, res.ErrorMessage = reportOnACL(ctx, c, err)
	}
	res.Resources = nil
	return nil
}

// parseCreation refuses an ACL that Malachi cannot honor. Storing a part of it, such as an ACL
// without its host, would allow more than it does in Kafka.
func parseCreation(requested kmsg.CreateACLsRequestCreation) (access.ACL, error) {
	a := access.ACL{
		Principal: requested.Principal, Resource: access.Resource(requested.ResourceType), Name: requested.ResourceName,
		Prefixed:  requested.ResourcePatternType == kmsg.ACLResourcePatternTypePrefixed,
		Operation: access.Operation(requested.Operation),
		Deny:      requested.PermissionType == kmsg.ACLPermissionTypeDeny,
	}
	switch {
	case !a.Deny && requested.PermissionType != kmsg.ACLPermissionTypeAllow:
		return a, kafka.Fail(kerr.InvalidRequest, "permission %s: want ALLOW or DENY", requested.PermissionType)
	case requested.Host != anyHost:
		return a, kafka.Fail(kerr.InvalidRequest, "host %s: ACLs in Malachi apply to every host: "+
			"use *, and restrict addresses with a firewall", access.Quote(requested.Host))
	case !a.Prefixed && requested.ResourcePatternType != kmsg.ACLResourcePatternTypeLiteral:
		return a, kafka.Fail(kerr.InvalidRequest, "pattern type %s: want LITERAL or PREFIXED",
			requested.ResourcePatternType)
	}
	if err := a.Validate(); err != nil {
		return a, kafka.Fail(kerr.InvalidRequest, "%s", storage.Text(err))
	}
	return a, nil
}

// createACLs serves CreateAcls. It creates all the ACLs that can be honored, or none of them.
func (s service) createACLs(
	ctx context.Context, c *kafka.Call, req *kmsg.CreateACLsRequest, res *kmsg.CreateACLsResponse,
) error {
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	var valid []access.ACL
	refusals := make([]error, len(req.Creations))
	lacksDeny := slices.ContainsFunc(req.Creations, func(requested kmsg.CreateACLsRequestCreation) bool {
		a, err := parseCreation(requested)
		return a.Deny && err != nil
	})
	for i, requested := range req.Creations {
		a, err := parseCreation(requested)
		if err == nil && !a.Deny && lacksDeny {
			err = kafka.Fail(kerr.InvalidRequest, "the request also has a DENY ACL that is refused, "+
				"and this ACL could allow too much without it: correct the DENY ACL")
		}
		if err == nil {
			valid = append(valid, a)
		}
		refusals[i] = err
	}
	err := s.changeACLs(ctx, c, valid, nil)
	res.Results = make([]kmsg.CreateACLsResponseResult, len(refusals))
	for i, failure := range refusals {
		if failure == nil || isDenial(err) {
			failure = err
		}
		res.Results[i].ErrorCode, res.Results[i].ErrorMessage = reportOnACL(ctx, c, failure)
	}
	return nil
}

// deleteACLs serves DeleteAcls. It deletes the matches of all filters, or none. Those are the ACLs
// that it has read, so an ACL that is created meanwhile stays, as if it had come later.
func (s service) deleteACLs(
	ctx context.Context, c *kafka.Call, req *kmsg.DeleteACLsRequest, res *kmsg.DeleteACLsResponse,
) error {
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	res.Results = make([]kmsg.DeleteACLsResponseResult, len(req.Filters))
	// Matching many filters is costly, so a caller who may only see ACLs is refused first.
	err := c.Ticket.Require(ctx, access.Need{Actions: []access.Action{access.Admin, access.ClusterAlter}})
	var declared []access.ACL
	if err == nil {
		declared, err = s.matchFilters(ctx, c, req.Filters, res.Results)
	}
	if errors.Is(err, kafka.ErrNoMemory) {
		return err
	}
	if err == nil {
		err = s.changeACLs(ctx, c, nil, declared)
	}
	if err == nil && len(declared) == 0 {
		// This can be the retry of an unconfirmed deletion. The listing has updated the cache.
		err = checkConfirmed(s.Access.Confirm(ctx, s.ControlPlane.CachedState().Access.Version()))
	}
	for i, f := range req.Filters {
		failure := err
		if failure == nil {
			failure = aclFilter(f).validate()
		}
		if failure != nil {
			res.Results[i].ErrorCode, res.Results[i].ErrorMessage = reportOnACL(ctx, c, failure)
			res.Results[i].MatchingACLs = nil
		}
	}
	return nil
}

// matchFilters lists the matches of each filter in its result, and returns the declared ones. A
// match that stands for a grant gets an error, so that no tool takes the access for revoked.
func (s service) matchFilters(
	ctx context.Context, c *kafka.Call, filters []kmsg.DeleteACLsRequestFilter, results []kmsg.DeleteACLsResponseResult,
) (declared []access.ACL, _ error) {
	err := s.visitACLs(ctx, c, func(a shownACL) error {
		for i, f := range filters {
			if !aclFilter(f).matches(a.ACL) {
				continue
			}
			match := kmsg.DeleteACLsResponseResultMatchingACL{
				ResourceType: kmsg.ACLResourceType(a.Resource), ResourceName: a.Name,
				ResourcePatternType: patternOf(a.ACL), Principal: a.Principal, Host: anyHost,
				Operation: kmsg.ACLOperation(a.Operation), PermissionType: permissionOf(a.ACL),
			}
			if a.grant == (access.Grant{}) {
				declared = append(declared, a.ACL)
			} else {
				match.ErrorCode, match.ErrorMessage = c.Report(ctx, kafka.Fail(kerr.PolicyViolation,
					"this ACL stands for the grant `%s` of %s: remove it with `malachi user revoke`",
					a.grant, a.Principal))
			}
			results[i].MatchingACLs = append(results[i].MatchingACLs, match)
			if err := c.ReserveEntries(1, len(a.Name)+len(a.Principal)); err != nil {
				return err
			}
		}
		return ctx.Err()
	})
	return access.SortACLs(declared), err
}

func (s service) changeACLs(ctx context.Context, c *kafka.Call, create, remove []access.ACL) error {
	changed, err := kafka.CallNative(ctx, c, api.AccessServiceChangeAclsProcedure, s.Access.ChangeAcls,
		gate.NewACLChange(create, remove))
	if err != nil {
		return err
	}
	return checkConfirmed(changed.GetUnconfirmedBrokers())
}
