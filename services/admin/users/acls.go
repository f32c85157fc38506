package users

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// MaxChangedACLs limits the ACLs of one ChangeAcls call, which are one entry of the Raft log.
const MaxChangedACLs = 10_000

// aclPage is the kind of the page tokens of ListAcls.
const aclPage = "a:"

// ChangeAcls creates and deletes ACLs atomically. It changes no user, so it never conflicts with
// a change of one.
func (s *Service) ChangeAcls(ctx context.Context, req *v1.ChangeAclsRequest) (*v1.ChangeAclsResponse, error) {
	create, remove, err := parseACLChange(req)
	if err != nil {
		return nil, err
	}
	st, err := s.change(ctx, func(st *access.State) (*access.Change, error) {
		isMissing := func(a access.ACL) bool { return !st.ACLs().Has(a) }
		change := &access.Change{
			CreateACLs: slices.DeleteFunc(slices.Clone(create), st.ACLs().Has),
			DeleteACLs: slices.DeleteFunc(slices.Clone(remove), isMissing),
		}
		if len(change.CreateACLs)+len(change.DeleteACLs) == 0 {
			return nil, nil
		}
		return change, nil
	})
	if err != nil {
		return nil, err
	}
	out := &v1.ChangeAclsResponse{DenyApplied: len(req.GetCreateDeny())+len(req.GetDeleteDeny()) > 0}
	// Even if nothing has changed, this can be the retry of an unconfirmed revocation.
	if len(req.GetDelete())+len(req.GetCreateDeny()) > 0 {
		out.UnconfirmedBrokers = s.Confirm(ctx, st.Version())
	}
	return out, nil
}

func parseACLChange(req *v1.ChangeAclsRequest) (create, remove access.ACLs, _ error) {
	n := len(req.GetCreate()) + len(req.GetDelete()) + len(req.GetCreateDeny()) + len(req.GetDeleteDeny())
	if n > MaxChangedACLs {
		return nil, nil, fmt.Errorf("the call changes %d ACLs, but at most %d are allowed: change them in steps: %w",
			n, MaxChangedACLs, storage.ErrTooLarge)
	}
	created, err := gate.ParseACLs(req.GetCreate(), req.GetCreateDeny())
	if err != nil {
		return nil, nil, fmt.Errorf("create: %w", err)
	}
	deleted, err := gate.ParseACLs(req.GetDelete(), req.GetDeleteDeny())
	if err != nil {
		return nil, nil, fmt.Errorf("delete: %w", err)
	}
	create, remove = access.SortACLs(created), access.SortACLs(deleted)
	if i := slices.IndexFunc(create, remove.Has); i >= 0 {
		return nil, nil, fmt.Errorf("the call both creates and deletes %s for %s: remove one entry: %w",
			create[i], create[i].Principal, storage.ErrInvalid)
	}
	return create, remove, nil
}

// ListAcls lists ACLs with a linearizable read.
func (s *Service) ListAcls(ctx context.Context, req *v1.ListAclsRequest) (*v1.ListAclsResponse, error) {
	size, after, err := rpc.Page(req.GetPage(), aclPage)
	if err != nil {
		return nil, err
	}
	last, err := decodeLastACL(after)
	if err != nil {
		return nil, err
	}
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil {
		return nil, err
	}
	all := st.Access.ACLs()
	if req.GetPrincipal() != "" {
		all = all.Of(req.GetPrincipal())
	} else if err := checkOmittedDeny(all, req.GetAcceptDeny()); err != nil {
		return nil, err
	}
	all = all.After(last)
	out := &v1.ListAclsResponse{}
	out.Acls, out.DenyAcls = gate.ACLsToProto(all[:min(size, len(all))])
	if len(all) > size {
		position, err := encodeLastACL(all[size-1])
		if err != nil {
			return nil, fmt.Errorf("encode the page token: %w", err)
		}
		out.NextPageToken = rpc.PageToken(aclPage, position)
	}
	return out, nil
}

// checkOmittedDeny refuses a complete list of users or ACLs to a client that does not know DENY
// ACLs. The list can be its backup, and restoring that would give access that is denied now.
func checkOmittedDeny(all access.ACLs, acceptsDeny bool) error {
	if acceptsDeny || len(all.Denying()) == 0 {
		return nil
	}
	return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
		"the cluster has DENY ACLs, which this client would omit: upgrade it, or set accept_deny")
}

// denyMark precedes a DENY ACL in a page token. No Protobuf message starts with this byte.
const denyMark = "\x00"

func encodeLastACL(a access.ACL) (string, error) {
	allow, deny := gate.ACLsToProto([]access.ACL{a})
	encoded, err := proto.Marshal(slices.Concat(allow, deny)[0])
	if a.Deny {
		return denyMark + string(encoded), err
	}
	return string(encoded), err
}

// decodeLastACL is the inverse of encodeLastACL. The result for "" sorts before all ACLs.
func decodeLastACL(position string) (access.ACL, error) {
	encoded, isDeny := strings.CutPrefix(position, denyMark)
	m := &v1.Acl{}
	if proto.Unmarshal([]byte(encoded), m) != nil {
		return access.ACL{}, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "page_token is not valid for this list")
	}
	last := gate.ACLsOf([]*v1.Acl{m}, nil)[0]
	last.Deny = isDeny
	return last, nil
}
