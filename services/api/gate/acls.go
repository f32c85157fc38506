package gate

import (
	"fmt"
	"math"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
)

// ParseACLs is ACLsOf for the lists of a request. Errors: storage.ErrInvalid.
func ParseACLs(allow, deny []*v1.Acl) ([]access.ACL, error) {
	all := ACLsOf(allow, deny)
	for i, a := range all {
		switch err := a.Validate(); {
		case err != nil && a.Deny:
			return nil, fmt.Errorf("DENY ACL %d: %w", i+1-len(allow), err)
		case err != nil:
			return nil, fmt.Errorf("ACL %d: %w", i+1, err)
		}
	}
	return all, nil
}

// ACLsOf converts ACLs without validating them. The API keeps DENY ACLs in lists of their own, so
// that a client that does not know them cannot take one for an ALLOW ACL.
func ACLsOf(allow, deny []*v1.Acl) (out []access.ACL) {
	for i, m := range slices.Concat(allow, deny) {
		out = append(out, access.ACL{
			Principal: m.GetPrincipal(), Prefixed: m.GetPrefixed(), Name: m.GetResourceName(),
			Resource:  access.Resource(min(uint32(m.GetResourceType()), math.MaxUint8)),
			Operation: access.Operation(min(uint32(m.GetOperation()), math.MaxUint8)),
			Deny:      i >= len(allow),
		})
	}
	return out
}

// ACLLists is a message that shows ACLs.
type ACLLists interface {
	GetAcls() []*v1.Acl
	GetDenyAcls() []*v1.Acl
}

// ACLsIn returns the ALLOW and DENY ACLs of a message.
func ACLsIn(m ACLLists) []access.ACL { return ACLsOf(m.GetAcls(), m.GetDenyAcls()) }

// ACLsToProto is the inverse of ACLsOf.
func ACLsToProto(all []access.ACL) (allow, deny []*v1.Acl) {
	for _, a := range all {
		m := &v1.Acl{
			Principal: a.Principal, ResourceType: v1.Acl_ResourceType(a.Resource), ResourceName: a.Name,
			Prefixed: a.Prefixed, Operation: v1.Acl_Operation(a.Operation),
		}
		if a.Deny {
			deny = append(deny, m)
		} else {
			allow = append(allow, m)
		}
	}
	return allow, deny
}

// NewACLChange returns the request that creates and deletes ACLs.
func NewACLChange(create, remove []access.ACL) *v1.ChangeAclsRequest {
	req := &v1.ChangeAclsRequest{}
	req.Create, req.CreateDeny = ACLsToProto(create)
	req.Delete, req.DeleteDeny = ACLsToProto(remove)
	return req
}

// NewUserBackup returns the users together with the ACLs that none of them lists.
func NewUserBackup(users []*v1.User, all []access.ACL) *v1.ListUsersResponse {
	listed := map[access.ACL]bool{}
	for _, u := range users {
		for _, a := range ACLsIn(u) {
			listed[a] = true
		}
	}
	others := slices.DeleteFunc(slices.Clone(all), func(a access.ACL) bool { return listed[a] })
	backup := &v1.ListUsersResponse{Users: users}
	backup.OtherAcls, backup.OtherDenyAcls = ACLsToProto(others)
	return backup
}

// checkACLChange keeps a caller who may change ACLs from giving anyone more than it has itself.
func checkACLChange(caller access.Caller, request any) error {
	r := request.(*v1.ChangeAclsRequest)
	for _, a := range ACLsOf(r.GetCreate(), r.GetCreateDeny()) {
		if err := caller.CheckCreating(a); err != nil {
			return err
		}
	}
	for _, a := range ACLsOf(r.GetDelete(), r.GetDeleteDeny()) {
		if err := caller.CheckDeleting(a); err != nil {
			return err
		}
	}
	return nil
}
