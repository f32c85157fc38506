package gate

import (
	"fmt"
	"math"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
)

// ParseACLs converts the ACLs of a request. Errors: storage.ErrInvalid.
func ParseACLs(all []*v1.Acl) ([]access.ACL, error) {
	var out []access.ACL
	for i, m := range all {
		a := ACLOf(m)
		if err := a.Validate(); err != nil {
			return nil, fmt.Errorf("ACL %d: %w", i+1, err)
		}
		out = append(out, a)
	}
	return out, nil
}

// ACLOf converts an ACL without validating it.
func ACLOf(m *v1.Acl) access.ACL {
	return access.ACL{
		Principal: m.GetPrincipal(), Prefixed: m.GetPrefixed(), Name: m.GetResourceName(),
		Resource:  access.Resource(min(uint32(m.GetResourceType()), math.MaxUint8)),
		Operation: access.Operation(min(uint32(m.GetOperation()), math.MaxUint8)),
	}
}

// ACLsToProto is the inverse of ParseACLs.
func ACLsToProto(all []access.ACL) (out []*v1.Acl) {
	for _, a := range all {
		out = append(out, &v1.Acl{
			Principal: a.Principal, ResourceType: v1.Acl_ResourceType(a.Resource), ResourceName: a.Name,
			Prefixed: a.Prefixed, Operation: v1.Acl_Operation(a.Operation),
		})
	}
	return out
}

// FindOtherACLs returns the ACLs that none of the users lists.
func FindOtherACLs(all []*v1.Acl, users []*v1.User) []*v1.Acl {
	listed := map[access.ACL]bool{}
	for _, u := range users {
		for _, m := range u.GetAcls() {
			listed[ACLOf(m)] = true
		}
	}
	return slices.DeleteFunc(slices.Clone(all), func(m *v1.Acl) bool { return listed[ACLOf(m)] })
}

// checkNewACLs keeps a caller who may change ACLs from giving anyone more than it has itself.
func checkNewACLs(caller access.Caller, request any) error {
	for _, m := range request.(*v1.ChangeAclsRequest).GetCreate() {
		if err := caller.CheckGiving(ACLOf(m)); err != nil {
			return err
		}
	}
	return nil
}
