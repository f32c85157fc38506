package users

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
)

// DefaultTokenLifetime applies if a request names none.
const DefaultTokenLifetime = 15 * time.Minute

// CreateToken signs a token. It needs no quorum, once the cluster has a secret.
func (s *Service) CreateToken(ctx context.Context, req *v1.CreateTokenRequest) (*v1.CreateTokenResponse, error) {
	token, err := gate.ParseTokenScope(req)
	if err != nil {
		return nil, err
	}
	if req.GetAllGrants() == (len(token.Scope) > 0) {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "give the token either some grants, or all_grants")
	}
	if req.GetAllGrants() {
		token.Scope = access.Grants{{Action: access.Admin}}
	}
	lifetime := DefaultTokenLifetime
	if req.GetLifetime() != nil {
		if lifetime = req.GetLifetime().AsDuration(); lifetime < time.Second || lifetime > access.MaxTokenLifetime {
			return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "token lifetime %v: want 1s to 12h", lifetime)
		}
	}
	st := &s.deps.ControlPlane.CachedState().Access
	if st.Secret() == (access.Secret{}) {
		st, err = s.change(ctx, func(st *access.State) (*access.Change, error) {
			if st.Secret() != (access.Secret{}) {
				return nil, nil
			}
			return &access.Change{}, nil
		})
		if err != nil {
			return nil, err
		}
	}
	c := gate.Caller(ctx)
	token.Key, token.Subject, token.Scope = c.Key, req.GetSubject(), token.Scope.Sorted()
	token.Expires = earlier(storage.Time(time.Now().Add(lifetime).UnixNano()), c.KeyExpires)
	// A stale state errs on the safe side: its token is refused like an earlier one.
	token.AfterRevocation = st.FindRevocation(c.Name(), token.Subject)
	token.Nonce = rand.Uint64()
	text, err := token.Sign(st.Secret())
	if err != nil {
		return nil, err
	}
	return &v1.CreateTokenResponse{Token: text, ExpireTime: timeToProto(token.Expires)}, nil
}

// RevokeSubject revokes the tokens of one subject.
func (s *Service) RevokeSubject(ctx context.Context, req *v1.RevokeSubjectRequest) (*v1.RevokeSubjectResponse, error) {
	c, subject := gate.Caller(ctx), req.GetSubject()
	switch {
	case subject == "" || len(subject) > access.MaxSubject:
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "subject: want 1 to %d bytes", access.MaxSubject)
	case c.Kind == 0 && req.GetUser() == "": // in the open mode, where its tokens allow nothing
		return &v1.RevokeSubjectResponse{}, nil
	case c.Kind == 0:
		return nil, c.CheckSignedIn()
	case req.GetUser() == "" && (c.Kind != access.ByKey || c.IsAdmin()):
		// An admin usually means the tokens of an application, and would revoke nothing.
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "an admin must name the user whose keys have created "+
			"the tokens, in the field user or with --user; your own user is %s", access.Quote(c.Name()))
	}
	user := cmp.Or(req.GetUser(), c.Name())
	unconfirmed, err := s.revoke(ctx, func(st *access.State, now storage.Time) (*access.Revocation, error) {
		if user != access.AdminKeyUser && st.User(user) == nil {
			return nil, userNotFound(user)
		}
		return &access.Revocation{User: user, Subject: access.HashSubject(subject), Time: now}, nil
	})
	if err != nil {
		return nil, err
	}
	return &v1.RevokeSubjectResponse{UnconfirmedBrokers: unconfirmed}, nil
}

// SignOut revokes the caller's token.
func (s *Service) SignOut(ctx context.Context, _ *v1.SignOutRequest) (*v1.SignOutResponse, error) {
	unconfirmed, err := s.revoke(ctx, func(_ *access.State, now storage.Time) (*access.Revocation, error) {
		return gate.Caller(ctx).SignOut(now)
	})
	if err != nil {
		return nil, err
	}
	return &v1.SignOutResponse{UnconfirmedBrokers: unconfirmed}, nil
}

// revocationPlan returns the revocation to store, or nil.
type revocationPlan func(st *access.State, now storage.Time) (*access.Revocation, error)

// revoke stores a revocation, and returns the brokers that have not confirmed it.
func (s *Service) revoke(ctx context.Context, plan revocationPlan) (unconfirmed []string, _ error) {
	if fault := s.deps.ClockFault(); fault != "" { // a time that is far ahead would end other revocations
		return nil, fmt.Errorf("this broker's clock may be wrong (%s): revoke at another broker: %w",
			fault, storage.ErrUnavailable)
	}
	if err := admission.From(ctx).ChargeStored(0); err != nil {
		return nil, err
	}
	st, err := s.storeRevocation(ctx, plan)
	if err != nil {
		return nil, err
	}
	return s.Confirm(ctx, st.Version()), nil
}

// storeRevocation stores one revocation at a time. Each change is a compare-and-set, so a burst of
// logouts would otherwise repeat its proposals, and crowd out the changes of admins.
func (s *Service) storeRevocation(ctx context.Context, plan revocationPlan) (*access.State, error) {
	select {
	case s.revoking <- struct{}{}:
		defer func() { <-s.revoking }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	return s.change(ctx, func(st *access.State) (*access.Change, error) {
		entry, err := plan(st, storage.Time(time.Now().UnixNano()))
		if entry == nil {
			return nil, err
		}
		return &access.Change{Revoke: entry}, nil
	})
}
