package client

// This file keeps the client away from a cluster that is too old for it. Such a broker ignores the
// fields that it does not know, so it could store a tombstone as an empty value, or skip a filter.

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	"connectrpc.com/connect/v2"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// levelCheck remembers what brokers have said about the cluster's feature level.
type levelCheck struct {
	passed   atomic.Bool // final, because the level never falls
	isHidden atomic.Bool // only the routes of a topic show the level to this caller
}

// check fails if a level that a broker has reported is too low. A failure is not remembered,
// because the cluster may be upgraded.
func (l *levelCheck) check(level uint32) error {
	if storage.Level(level) >= storage.FloorLevel {
		l.passed.Store(true)
	}
	if l.passed.Load() {
		return nil
	}
	return &Error{
		Op: "check the feature level", Code: connect.CodeFailedPrecondition, Reason: malachiv1.Reason_CONFLICT,
		Message: fmt.Sprintf("the cluster is too old for this client, which needs feature level %d: upgrade all "+
			"brokers to 0.8.0 or later, and run `malachi cluster level %[1]d`", storage.FloorLevel),
		local: true,
	}
}

// CheckLevel fails with ErrConflict if the cluster is too old for this client. Producers and
// consumers check that by themselves, whereas Admin and the other generated clients do not.
//
// topic is the topic that the caller is about to use, or empty. CheckLevel returns nil if the
// caller may not know the level. If the broker is unavailable, it fails like a call of Admin. Once
// it has succeeded, it normally makes no further call.
func (c *Client) CheckLevel(ctx context.Context, topic string) error {
	if c.level.passed.Load() {
		return nil
	}
	var level uint32
	var err error
	if !c.level.isHidden.Load() {
		level, err = c.readClusterLevel(ctx)
	}
	if err == nil && level == 0 {
		c.level.isHidden.Store(true)
		if topic == "" {
			return nil
		}
		// Whoever may use a topic may get its routes.
		var routes *malachiv1.GetRoutesResponse
		routes, err = c.routes.GetRoutes(ctx, &malachiv1.GetRoutesRequest{Topic: topic})
		level = routes.GetLevel()
	}
	if err != nil {
		return keepTemporary(err)
	}
	return c.level.check(level)
}

// CheckConsent fails with ErrConflict if the broker is of version 0.8.0, which ignores the list
// `accept` of a request, and makes a risky change without it. Call it before such a change. If the
// broker is unavailable, it fails like a call of Admin.
func (c *Client) CheckConsent(ctx context.Context) error {
	caller, err := c.access.WhoAmI(ctx, &malachiv1.WhoAmIRequest{})
	if err != nil || caller.GetLevel() > 0 { // the field is as new as the list
		return err
	}
	return &Error{
		Op: "check the broker's version", Code: connect.CodeFailedPrecondition, Reason: malachiv1.Reason_CONFLICT,
		Message: "the broker is too old to check what this call would lose: use a broker of version 0.9.0 or later",
		local:   true,
	}
}

// readClusterLevel returns 0 if the caller may not know the level. It avoids a call that it knows
// to be denied, because the audit log would report that the caller lacks a grant.
func (c *Client) readClusterLevel(ctx context.Context) (uint32, error) {
	caller, err := c.access.WhoAmI(ctx, &malachiv1.WhoAmIRequest{})
	if caller.GetLevel() > 0 || (err != nil && connect.CodeOf(err) != connect.CodeUnimplemented) {
		return caller.GetLevel(), err
	}
	const view = malachiv1.Permissions_VIEW_CLUSTER
	p := caller.GetPermissions()
	mayView := slices.Contains(p.GetAllowed(), view) && !slices.Contains(p.GetAudited(), view)
	if p != nil && !mayView {
		return 0, nil
	}
	status, err := c.admin.GetClusterStatus(ctx, &malachiv1.GetClusterStatusRequest{
		Page: &malachiv1.PageRequest{PageSize: 1},
	})
	return uint32(status.GetLevel()), keepTemporary(err)
}

// keepTemporary drops an error that a retry would not resolve. The caller's own call reports it, if
// it matters.
func keepTemporary(err error) error {
	if err != nil && AsError("check the feature level", err).Temporary() {
		return err
	}
	return nil
}
