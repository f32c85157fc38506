// Package users implements the AccessService: users, ACLs, tokens, the access mode and its status.
//
// Package gate has authorized each call before it arrives here. Changes are durable in the root
// group when they return. The service keeps no state. RunSealing is its only background job.
package users

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"iter"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/quota"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// measuredTopics limits the topics of one call between brokers.
const measuredTopics = 1000

// ControlPlane reads and changes the root state. See controlplane.Core.
type ControlPlane interface {
	CachedState() *root.State
	ReadState(context.Context) (*root.State, error)
	ChangeAccess(context.Context, func(*access.State) (*access.Change, error)) (*access.State, error)
	SetSealingKey(context.Context, access.SealingKey) error
}

// Issuers reports on the OIDC issuers and their tokens. See oidc.Verifier.
type Issuers interface {
	ExtraIssuers() []string
	MissingKeys() map[string]string
	Explain(*access.Proof) []string
}

// Config describes this broker.
type Config struct {
	Self      storage.BrokerID
	AdminKeys []access.KeyHash
	MutualTLS bool
	ClientCA  bool             // it accepts client certificates
	OIDC      *v1.OidcSettings // nil without an issuer
	// ClusterName is withheld from anonymous callers while access control is enforced.
	ClusterName string
}

// Deps are the collaborators of a Service.
type Deps struct {
	ControlPlane ControlPlane
	Gate         *gate.Gate
	Peers        *rpc.Peers
	Issuers      Issuers
	// Topics yields the cached topics, and MeasureRanges is that of package stats.
	Topics        func() iter.Seq[*metadata.Topic]
	MeasureRanges func(context.Context, []*metadata.Topic) map[storage.RangeID]uint64
	// ClockFault returns the reason to distrust this broker's clock, or "".
	ClockFault func() string
}

// Service implements the public AccessService and the AccessPeerService.
type Service struct {
	cfg      Config
	deps     Deps
	revoking chan struct{} // held during a revocation
}

// New returns a service.
func New(cfg Config, deps Deps) *Service {
	return &Service{cfg: cfg, deps: deps, revoking: make(chan struct{}, 1)}
}

// WhoAmI describes the caller.
func (s *Service) WhoAmI(ctx context.Context, req *v1.WhoAmIRequest) (*v1.WhoAmIResponse, error) {
	c, state := gate.Caller(ctx), s.deps.ControlPlane.CachedState()
	out := &v1.WhoAmIResponse{
		Level:      uint32(state.Level),
		Mode:       v1.AccessMode(state.Access.Mode()),
		Credential: v1.WhoAmIResponse_Credential(c.Kind),
		Grants:     gate.GrantsToProto(c.Grants()),
		Subject:    c.Subject,
		ExpireTime: timeToProto(earlier(c.Expires, c.KeyExpires)),
		Oidc:       s.cfg.OIDC,
		Claims:     c.Claims,
		Hints:      s.deps.Issuers.Explain(c.Proof),
	}
	out.ReadKeys, out.Keys = gate.KeysToProto(c)
	out.Acls, out.DenyAcls = gate.ACLsToProto(c.ACLs())
	if out.Mode != v1.AccessMode_ENFORCE || out.Credential != v1.WhoAmIResponse_CREDENTIAL_UNSPECIFIED {
		out.ClusterName = s.cfg.ClusterName
	} else {
		out.DenyAcls = nil // they name the topics that matter most
	}
	for _, u := range c.Users {
		out.Users = append(out.Users, u.Name)
	}
	var policies []string
	for _, p := range state.Policies {
		policies = append(policies, p.Name)
	}
	out.Permissions = gate.ListPermissions(c, access.Mode(out.Mode), req, policies)
	if c.Key != (access.KeyHash{}) {
		out.KeyId = c.Key.ID()
	}
	return out, nil
}

// earlier returns the earlier of two expiry times, of which 0 means never.
func earlier(a, b storage.Time) storage.Time {
	if a == 0 || b == 0 {
		return a + b
	}
	return min(a, b)
}

// change is ControlPlane.ChangeAccess, and gives the cluster its token secret with the first one.
func (s *Service) change(
	ctx context.Context, plan func(*access.State) (*access.Change, error),
) (*access.State, error) {
	return s.deps.ControlPlane.ChangeAccess(ctx, func(st *access.State) (*access.Change, error) {
		c, err := plan(st)
		if c != nil && c.Secret == (access.Secret{}) && st.Secret() == (access.Secret{}) {
			c.Secret = newSecret()
		}
		return c, err
	})
}

func newSecret() (s access.Secret) {
	_, _ = rand.Read(s[:]) // it never fails
	return s
}

// PutUser creates or replaces a user.
func (s *Service) PutUser(ctx context.Context, req *v1.PutUserRequest) (*v1.PutUserResponse, error) {
	user, err := parseUser(req.GetUser())
	if err != nil {
		return nil, err
	}
	revokes, plain := false, user.Plain
	st, err := s.change(ctx, func(st *access.State) (*access.Change, error) {
		old := st.User(user.Name)
		keepOmitted(user, old, req.GetUser())
		user.Plain = plain // an earlier attempt may have chosen another
		user.Plain = user.ChoosePlain(old)
		if old != nil && old.Equal(user) {
			// If this is a retry, the first attempt may have revoked something.
			revokes = revokes || (req.GetExpectVersion() != 0 && req.GetExpectVersion() != old.Version)
			return nil, nil
		}
		if err := checkVersion(user.Name, old, req.ExpectVersion); err != nil {
			return nil, err
		}
		if err := access.CheckNewConditions(user.Claims, cmp.Or(old, &access.User{}).Claims); err != nil {
			return nil, err
		}
		revokes = old != nil && !user.Keeps(old)
		return &access.Change{Put: user}, nil
	})
	if err != nil {
		return nil, err
	}
	out := &v1.PutUserResponse{User: userToProto(st, st.User(user.Name))}
	if revokes {
		out.UnconfirmedBrokers = s.Confirm(ctx, st.Version())
	}
	return out, nil
}

// keepOmitted gives u the passwords and certificates of old, unless the request sets them. Programs
// that do not manage them can then replace a user without locking out its clients.
func keepOmitted(u, old *access.User, requested *v1.User) {
	old = cmp.Or(old, &access.User{})
	if requested.GetPasswords() == nil {
		u.Passwords = old.Passwords
	}
	if requested.GetCertificates() == nil {
		u.Certificates = old.Certificates
	}
}

func checkVersion(name string, stored *access.User, expect *uint64) error {
	switch {
	case expect == nil, stored == nil && *expect == 0, stored != nil && stored.Version == *expect:
		return nil
	case stored == nil:
		return userNotFound(name)
	case *expect == 0:
		return rpc.Fail(
			v1.Reason_USER_EXISTS,
			nil,
			"the user %s already exists: change it with `malachi user grant`",
			name,
		)
	}
	return fmt.Errorf("the user %s is at version %d, not %d: read it again and retry: %w",
		name, stored.Version, *expect, storage.ErrConflict)
}

func userNotFound(name string) error {
	return rpc.Fail(v1.Reason_USER_NOT_FOUND, nil, "the user %s does not exist: see `malachi user list`",
		access.Quote(name))
}

// DeleteUser deletes a user.
func (s *Service) DeleteUser(ctx context.Context, req *v1.DeleteUserRequest) (*v1.DeleteUserResponse, error) {
	proposed := false
	st, err := s.change(ctx, func(st *access.State) (*access.Change, error) {
		old := st.User(req.GetName())
		switch {
		case old == nil && proposed:
			return nil, nil
		case old == nil:
			return nil, userNotFound(req.GetName())
		case req.ExpectVersion != nil && req.GetExpectVersion() == 0:
			return nil, rpc.Fail(
				v1.Reason_INVALID_ARGUMENT,
				nil,
				"expect_version 0: give the user's version, or omit it",
			)
		}
		if err := checkVersion(old.Name, old, req.ExpectVersion); err != nil {
			return nil, err
		}
		proposed = true
		change := &access.Change{Delete: old.Name}
		if !req.GetKeepAcls() {
			// DENY ACLs stay, because a tool that does not know them may be replacing the user.
			change.DeleteACLs = slices.DeleteFunc(st.ACLsOf(old), func(a access.ACL) bool { return a.Deny })
		}
		return change, nil
	})
	if err != nil {
		return nil, err
	}
	return &v1.DeleteUserResponse{UnconfirmedBrokers: s.Confirm(ctx, st.Version())}, nil
}

// maxPageBytes keeps a page of large users below the message limit of clients.
const maxPageBytes = 1 << 20

// ListUsers lists users with a linearizable read.
func (s *Service) ListUsers(ctx context.Context, req *v1.ListUsersRequest) (*v1.ListUsersResponse, error) {
	size, after, err := rpc.Page(req.GetPage(), "u:")
	if err != nil {
		return nil, err
	}
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil {
		return nil, err
	}
	users := st.Access.Users(after)
	if name := req.GetName(); name != "" {
		if users = []*access.User{st.Access.User(name)}; users[0] == nil {
			return nil, userNotFound(name)
		}
	} else if err := checkOmittedDeny(st.Access.ACLs(), req.GetAcceptDeny()); err != nil {
		return nil, err
	}
	out, bytes := &v1.ListUsersResponse{}, 0
	for i, u := range users {
		if i == size || bytes > maxPageBytes {
			out.NextPageToken = rpc.PageToken("u:", users[i-1].Name)
			break
		}
		out.Users = append(out.Users, userToProto(&st.Access, u))
		bytes += proto.Size(out.Users[i])
	}
	if req.GetWithRestoredVersion() && st.RestoredAccessVersion != 0 {
		out.RestoredVersion = new(st.RestoredAccessVersion)
	}
	if req.GetWithStoredBytes() && req.GetName() != "" {
		out.StoredBytes = new(s.countStoredBytes(ctx, &st.Access, users[0]))
	}
	return out, nil
}

// countStoredBytes covers the same topics as a user's limit of ranges.
func (s *Service) countStoredBytes(ctx context.Context, st *access.State, u *access.User) (total uint64) {
	var managed []*metadata.Topic
	for t := range s.deps.Topics() {
		if !t.IsStaging() && quota.Manages(st, u, t.Name) {
			managed = append(managed, t)
		}
	}
	for topics := range slices.Chunk(managed, measuredTopics) {
		for _, bytes := range s.deps.MeasureRanges(ctx, topics) {
			total += bytes
		}
	}
	return total
}

// SetAccess changes the mode or the token secret.
func (s *Service) SetAccess(ctx context.Context, req *v1.SetAccessRequest) (*v1.SetAccessResponse, error) {
	if m := req.GetMode(); m < 0 || m > v1.AccessMode_ENFORCE || (m == 0 && !req.GetRevokeTokens()) {
		return nil, rpc.Fail(
			v1.Reason_INVALID_ARGUMENT,
			nil,
			"set mode to OPEN, AUDIT or ENFORCE, or set revoke_tokens",
		)
	}
	goal := access.Change{Mode: access.Mode(req.GetMode())}
	if req.GetRevokeTokens() {
		goal.Secret = newSecret()
	}
	st, err := s.change(ctx, func(st *access.State) (*access.Change, error) {
		if (goal.Mode == 0 || goal.Mode == st.Mode()) && (!req.GetRevokeTokens() || goal.Secret == st.Secret()) {
			return nil, nil
		}
		return new(goal), nil
	})
	if err != nil {
		return nil, err
	}
	out := &v1.SetAccessResponse{Mode: v1.AccessMode(st.Mode())}
	if goal.Mode == access.Enforce || req.GetRevokeTokens() {
		out.UnconfirmedBrokers = s.Confirm(ctx, st.Version())
	}
	return out, nil
}

func parseUser(m *v1.User) (*access.User, error) {
	grants, err := gate.ParseGrants(m.GetGrants())
	if err != nil {
		return nil, err
	}
	u := &access.User{Name: m.GetName(), Grants: grants, Claims: m.GetOidc(), Limits: access.Limits{
		WriteRate: m.GetLimits().GetWriteBytesPerSecond(), ReadRate: m.GetLimits().GetReadBytesPerSecond(),
		OpenCalls: m.GetLimits().GetOpenCalls(), Ranges: m.GetLimits().GetRanges(),
	}}
	u.Passwords, u.Certificates = gate.ParsePasswords(m.GetPasswords()), m.GetCertificates().GetSubjects()
	u.Plain = access.Mechanism(min(uint32(m.GetPasswords().GetPlain()), math.MaxUint8))
	for i, k := range m.GetKeys() {
		var key access.Key
		if key.Hash, err = access.ParseKeyHash(k.GetHash()); err != nil {
			return nil, fmt.Errorf("key %d: %w", i+1, err)
		}
		if at := k.GetExpireTime(); at != nil {
			if !at.IsValid() || at.GetSeconds() <= 0 || at.AsTime().Year() > 2200 {
				return nil, fmt.Errorf("key %s: want an expiry time from 1970 to 2200, or none: %w",
					key.Hash.ID(), storage.ErrInvalid)
			}
			key.Expires = storage.Time(at.AsTime().UnixNano())
		}
		u.Keys = append(u.Keys, key)
	}
	return u, u.Validate()
}

// ListUsersOf returns a backup of the users and ACLs of a state, which need not be the current one.
func ListUsersOf(st *access.State) *v1.ListUsersResponse {
	var users []*v1.User
	for _, u := range st.Users("") {
		users = append(users, userToProto(st, u))
	}
	return gate.NewUserBackup(users, st.ACLs())
}

func userToProto(st *access.State, u *access.User) *v1.User {
	m := &v1.User{
		Name: u.Name, Grants: gate.GrantsToProto(u.Grants), Oidc: u.Claims, Version: u.Version,
		Limits: &v1.UserLimits{
			WriteBytesPerSecond: u.Limits.WriteRate, ReadBytesPerSecond: u.Limits.ReadRate,
			OpenCalls: u.Limits.OpenCalls, Ranges: u.Limits.Ranges,
		},
	}
	m.Acls, m.DenyAcls = gate.ACLsToProto(st.ACLsOf(u))
	for _, k := range u.Keys {
		m.Keys = append(m.Keys, &v1.ApiKey{Hash: k.Hash.String(), Id: k.Hash.ID(), ExpireTime: timeToProto(k.Expires)})
	}
	if len(u.Passwords) > 0 {
		m.Passwords = gate.PasswordsToProto(u.Passwords)
		m.Passwords.Plain = v1.ScramMechanism(u.Plain)
	}
	if len(u.Certificates) > 0 {
		m.Certificates = &v1.Certificates{Subjects: u.Certificates}
	}
	return m
}

func timeToProto(t storage.Time) *timestamppb.Timestamp {
	if t == 0 {
		return nil
	}
	return timestamppb.New(time.Unix(0, int64(t)))
}
