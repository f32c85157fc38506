package admin

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	api "github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/kafka"
	"github.com/malachilog/malachi/storage"
)

// passwords serves the SCRAM calls through the native AccessService, which admits only admins, in
// every access mode. Anyone else could take over a user by setting its password.
type passwords struct{ native Access }

// RegisterPasswords adds the calls that manage passwords to a server that is not running yet.
func RegisterPasswords(server *kafka.Server, native Access) {
	p := passwords{native}
	kafka.Register(server, kafka.API{}, p.describe)
	kafka.Register(server, kafka.API{}, p.alter)
	kafka.Register(server, kafka.API{Max: 1}, describeQuotas)
}

// describeQuotas reports that there are no Kafka quotas. kafka-configs asks for them before it
// describes a user's passwords.
func describeQuotas(
	_ context.Context, _ *kafka.Call, _ *kmsg.DescribeClientQuotasRequest, res *kmsg.DescribeClientQuotasResponse,
) error {
	res.Entries = []kmsg.DescribeClientQuotasResponseEntry{} // null stands for an error
	return nil
}

func reasonOf(err error) v1.Reason {
	if err == nil {
		return 0
	}
	_, _, detail, _ := rpc.Describe(err)
	return detail.GetReason()
}

// reportOnUser is report for an error that is not about a topic.
func reportOnUser(ctx context.Context, c *kafka.Call, err error) (int16, *string) {
	if denial, ok := errors.AsType[*access.Denial](err); ok {
		err = kafka.Fail(kerr.ClusterAuthorizationFailed, "%s", denial.Text)
	} else if errors.Is(err, storage.ErrInvalid) {
		err = kafka.Fail(kerr.UnacceptableCredential, "%s", storage.Text(err))
	}
	return report(ctx, c, err)
}

// listUsers calls visit for one user if it exists, or for all if name is empty.
func listUsers(
	ctx context.Context, c *kafka.Call, native api.AccessServiceHandler, name string, visit func(*v1.User),
) error {
	for req := (&v1.ListUsersRequest{Name: name, AcceptDeny: true, Page: &v1.PageRequest{}}); ; {
		page, err := kafka.CallNative(ctx, c, api.AccessServiceListUsersProcedure, native.ListUsers, req)
		if reasonOf(err) == v1.Reason_USER_NOT_FOUND {
			return nil
		}
		for _, u := range page.GetUsers() {
			visit(u)
		}
		req.Page.PageToken = page.GetNextPageToken()
		if req.GetPage().GetPageToken() == "" {
			return err
		}
	}
}

func (p passwords) describe(
	ctx context.Context, c *kafka.Call,
	req *kmsg.DescribeUserSCRAMCredentialsRequest, res *kmsg.DescribeUserSCRAMCredentialsResponse,
) error {
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	var names []string
	requested, only := map[string]int{}, ""
	for _, u := range req.Users {
		if requested[u.Name]++; requested[u.Name] == 1 {
			names = append(names, u.Name)
		}
	}
	if len(names) == 1 {
		only = names[0]
	}
	type info = kmsg.DescribeUserSCRAMCredentialsResponseResultCredentialInfo
	found := map[string][]info{}
	err := listUsers(ctx, c, p.native, only, func(u *v1.User) {
		for _, v := range u.GetPasswords().GetScram() {
			found[u.GetName()] = append(found[u.GetName()],
				info{Mechanism: int8(v.GetMechanism()), Iterations: int32(v.GetIterations())})
		}
		if len(requested) == 0 && found[u.GetName()] != nil {
			names = append(names, u.GetName())
		}
	})
	if res.ErrorCode, res.ErrorMessage = reportOnUser(ctx, c, err); res.ErrorCode != 0 {
		return nil
	}
	for _, name := range names {
		r := kmsg.DescribeUserSCRAMCredentialsResponseResult{User: name}
		if requested[name] > 1 {
			r.ErrorCode, r.ErrorMessage = c.Report(ctx, kafka.Fail(kerr.DuplicateResource, "the user is named twice"))
		} else if r.CredentialInfos = found[name]; r.CredentialInfos == nil {
			r.ErrorCode, r.ErrorMessage = c.Report(ctx, kafka.Fail(kerr.ResourceNotFound, "the user has no password"))
		}
		res.Results = append(res.Results, r)
	}
	return nil
}

// passwordChange is all that a request changes of one user. It applies atomically.
type passwordChange struct {
	name       string
	mechanisms []access.Mechanism // that are set or deleted
	deleted    []access.Mechanism
	set        []access.Password
	err        error
}

// groupByUser validates a request. It needs no state, so its errors reveal none.
func groupByUser(req *kmsg.AlterUserSCRAMCredentialsRequest) (changes []*passwordChange) {
	byName := map[string]*passwordChange{}
	add := func(name string, m access.Mechanism) *passwordChange {
		change := byName[name]
		if change == nil {
			change = &passwordChange{name: name, err: (&access.User{Name: name}).Validate()}
			byName[name], changes = change, append(changes, change)
		}
		switch {
		case !slices.Contains(access.Mechanisms(), m):
			change.err = kafka.Fail(kerr.UnsupportedSaslMechanism, "want %s or %s", access.SHA256, access.SHA512)
		case slices.Contains(change.mechanisms, m):
			change.err = kafka.Fail(kerr.DuplicateResource, "the request changes the user's %s password twice", m)
		default:
			change.mechanisms = append(change.mechanisms, m)
		}
		return change
	}
	for _, d := range req.Deletions {
		change := add(d.Name, access.Mechanism(d.Mechanism))
		change.deleted = append(change.deleted, access.Mechanism(d.Mechanism))
	}
	for _, u := range req.Upsertions {
		password := access.Password{
			Mechanism: access.Mechanism(u.Mechanism), Iterations: uint32(max(u.Iterations, 0)), Salt: string(u.Salt),
		}
		if change := add(u.Name, password.Mechanism); change.err == nil {
			password, change.err = password.WithSalted(u.SaltedPassword)
			change.set = append(change.set, password)
		}
	}
	return changes
}

func (p passwords) alter(
	ctx context.Context, c *kafka.Call,
	req *kmsg.AlterUserSCRAMCredentialsRequest, res *kmsg.AlterUserSCRAMCredentialsResponse,
) error {
	ctx, cancel := withTimeout(ctx, 0)
	defer cancel()
	var denied error // each denial waits for a read of the users, so one serves for the rest
	for _, change := range groupByUser(req) {
		err := change.err
		if denied != nil {
			err = denied
		} else if err == nil {
			err = p.apply(ctx, c, change)
		}
		if errors.As(err, new(*access.Denial)) {
			denied = err
		}
		r := kmsg.AlterUserSCRAMCredentialsResponseResult{User: change.name}
		r.ErrorCode, r.ErrorMessage = reportOnUser(ctx, c, err)
		res.Results = append(res.Results, r)
	}
	return nil
}

// apply changes a user with compare-and-set, so that it cannot bring back a revoked key or grant. A
// new user gets no grants. A change that finds nothing to do can be the retry of an unconfirmed
// one, so it also waits for the brokers.
func (p passwords) apply(ctx context.Context, c *kafka.Call, change *passwordChange) error {
	var (
		conflict error
		version  uint64 // at which it occurred
	)
	for {
		user := &v1.User{Name: change.name}
		if err := listUsers(ctx, c, p.native, change.name, func(stored *v1.User) { user = stored }); err != nil {
			return err
		}
		if conflict != nil && user.GetVersion() == version { // not a race, so a retry would fail too
			return conflict
		}
		held := gate.ParsePasswords(user.GetPasswords())
		for _, m := range change.deleted {
			if conflict == nil && !slices.ContainsFunc(held, func(h access.Password) bool { return h.Mechanism == m }) {
				return cmp.Or(p.confirm(ctx, user), kafka.Fail(kerr.ResourceNotFound, "the user has no %s password", m))
			}
		}
		held = slices.DeleteFunc(held, func(h access.Password) bool {
			return slices.Contains(change.mechanisms, h.Mechanism)
		})
		user.Passwords, version = gate.PasswordsToProto(append(held, change.set...)), user.GetVersion()
		if version == 0 && len(change.set) == 0 {
			return nil // the user was deleted meanwhile
		}
		stored, err := kafka.CallNative(ctx, c, api.AccessServicePutUserProcedure, p.native.PutUser,
			&v1.PutUserRequest{User: user, ExpectVersion: &version})
		if err == nil && stored.GetUser().GetVersion() == version {
			return p.confirm(ctx, user)
		}
		if err == nil {
			return checkConfirmed(stored.GetUnconfirmedBrokers())
		}
		if r := reasonOf(err); r != v1.Reason_CONFLICT && r != v1.Reason_USER_EXISTS && r != v1.Reason_USER_NOT_FOUND {
			return err
		}
		conflict = err
	}
}

// confirm waits until all brokers have the last change of a user, if it exists.
func (p passwords) confirm(ctx context.Context, user *v1.User) error {
	if user.GetVersion() == 0 {
		return nil
	}
	return checkConfirmed(p.native.Confirm(ctx, user.GetVersion()))
}
