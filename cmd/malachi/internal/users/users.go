// Package users implements the commands for access control: users, keys, passwords, ACLs, tokens,
// the access mode and signing in.
package users

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/pause"
)

// maxConflicts bounds the retries of an update that races with other admins.
const maxConflicts = 20

// Commands returns the top-level commands of this package.
func Commands(std terminal.Streams) []*cobra.Command {
	return []*cobra.Command{
		newUser(std), newKey(std), newPassword(std), newACL(std), newAccess(std), newToken(std), newWhoAmI(std),
		newLogin(std), newLogout(std),
	}
}

// readUser returns a stored user. The user anonymous always exists, with version 0 until it is
// first changed.
func readUser(ctx context.Context, s *session.Session, name string) (*v1.User, error) {
	if err := (&access.User{Name: name}).Validate(); err != nil { // an empty name would list all users
		return nil, err
	}
	resp, err := session.Call(ctx, s, "read user", s.Access().ListUsers, &v1.ListUsersRequest{Name: name})
	switch {
	case errors.Is(err, client.ErrUserNotFound) && name == access.Anonymous:
		return &v1.User{Name: name}, nil
	case err != nil:
		return nil, err
	case len(resp.GetUsers()) != 1:
		return nil, fmt.Errorf("read user %s: the broker returned %d users", name, len(resp.GetUsers()))
	}
	return resp.GetUsers()[0], nil
}

func listUsers(ctx context.Context, s *session.Session) ([]*v1.User, error) {
	var all []*v1.User
	req := &v1.ListUsersRequest{AcceptDeny: true, Page: &v1.PageRequest{}}
	for page, err := range session.Pages(ctx, s, "list users", s.Access().ListUsers, req) {
		if err != nil {
			return nil, err
		}
		all = append(all, page.GetUsers()...)
	}
	return all, nil
}

// updateUser applies edit with compare-and-set, and repeats it after a concurrent change.
func updateUser(
	ctx context.Context, s *session.Session, name string, edit func(*v1.User) error,
) (*v1.PutUserResponse, error) {
	backoff := pause.Backoff{First: 10 * time.Millisecond, Max: time.Second}
	for conflicts := 0; ; conflicts++ {
		u, err := readUser(ctx, s, name)
		if err == nil {
			err = editUser(u, edit)
		}
		if err != nil {
			return nil, err
		}
		u.Acls, u.DenyAcls = nil, nil // PutUser ignores them, and they can be many
		resp, err := session.Call(ctx, s, "update user", s.Access().PutUser,
			&v1.PutUserRequest{User: u, ExpectVersion: new(u.GetVersion())})
		if (!errors.Is(err, client.ErrConflict) && !errors.Is(err, client.ErrUserExists)) || conflicts == maxConflicts {
			return resp, err
		}
		// A conflict can also mean that the state forbids the change, which a retry cannot fix.
		if now, _ := readUser(ctx, s, name); now.GetVersion() == u.GetVersion() {
			return nil, err
		}
		_ = pause.For(ctx, backoff.Next()) // the next call reports a cancellation
	}
}

// editUser applies edit, and keeps the grants and limits that only a newer version knows.
func editUser(u *v1.User, edit func(*v1.User) error) error {
	grants, limits := u.GetGrants().ProtoReflect().GetUnknown(), u.GetLimits().ProtoReflect().GetUnknown()
	if err := edit(u); err != nil {
		return err
	}
	if u.GetGrants() != nil {
		u.GetGrants().ProtoReflect().SetUnknown(grants)
	}
	if u.GetLimits() != nil {
		u.GetLimits().ProtoReflect().SetUnknown(limits)
	}
	return nil
}

// checkConfirmed returns exit.ErrPartly if some brokers may not have applied a change yet.
func checkConfirmed(unconfirmed []string) error {
	if len(unconfirmed) == 0 {
		return nil
	}
	return fmt.Errorf("the change is stored, but these brokers did not confirm it and may honor the old rights "+
		"until they reconnect: %s; stop them if that is urgent: %w", strings.Join(unconfirmed, ", "), exit.ErrPartly)
}

func formatMode(mode v1.AccessMode) string { return strings.ToLower(mode.String()) }
