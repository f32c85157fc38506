package users

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/api/gate"
)

func newKey(std terminal.Streams) *cobra.Command {
	return flags.Group("key", "Create and revoke API keys",
		newKeyNew(std), newKeyHash(std), newKeyCreate(std), newKeyRevoke(std), newKeyList(std))
}

func newKeyNew(std terminal.Streams) *cobra.Command {
	return &cobra.Command{
		Use: "new FILE", Short: "Generate a key offline and print its hash", Args: flags.OneArg("file"),
		Long: `Write a new API key to a file of mode 0600, and print its hash. No broker is
contacted. The hash is not a secret: put it in the brokers' admin_keys, in
Terraform's malachi_user, or in "malachi key create USER --hash".`,
		Example: "  malachi key new admin.key",
		RunE: func(_ *cobra.Command, args []string) error {
			if args[0] == "-" {
				return exit.Usage("the hash goes to stdout, so the key needs a file: malachi key new admin.key")
			}
			hash, err := generateKey(std, args[0])
			if err == nil {
				_, err = fmt.Fprintln(std.Out, hash)
			}
			return err
		},
	}
}

func newKeyHash(std terminal.Streams) *cobra.Command {
	return &cobra.Command{
		Use: "hash FILE", Short: "Print the hash of the key in a file", Args: flags.OneArg("file"),
		RunE: func(_ *cobra.Command, args []string) error {
			key, err := session.ReadKey(args[0])
			if err != nil {
				return err
			}
			hash, err := access.HashKey(key)
			if err == nil {
				_, err = fmt.Fprintln(std.Out, hash)
			}
			return err
		},
	}
}

// generateKey writes a new key to a new file, or to stdout for "-". The file is durable on return.
func generateKey(std terminal.Streams, path string) (_ access.KeyHash, err error) {
	var random [32]byte
	rand.Read(random[:]) // never fails
	key := access.NewKey(random)
	switch {
	case access.Redact(path) != path || strings.HasPrefix(path, "sha256:"):
		err = exit.Usage("want the path of a new file, not a key or a hash")
	case path == "-":
		_, err = fmt.Fprintln(std.Out, key)
	default:
		err = files.CreateSecret(path, key+"\n")
	}
	if errors.Is(err, fs.ErrExist) {
		err = exit.Usage("%s exists, and a key file is never overwritten: choose another name, or see its hash with %s",
			path, terminal.Quote("malachi", "key", "hash", path))
	}
	if err != nil {
		return access.KeyHash{}, err
	}
	return access.HashKey(key)
}

func newKeyCreate(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "create USER", Short: "Give a user a new key", Args: flags.OneArg("user"), SuggestFor: []string{"add"},
		Long: `Generate an API key, write it to a new file of mode 0600, and register its hash
with a user. With --hash, register a key from "malachi key new" instead.

To rotate a key, create a second one, deploy it, and revoke the first.`,
		Example: "  malachi key create billing --expires 90d --out billing.key",
	}
	var path string
	cmd.Flags().Var(flags.Path(&path, ""), "out", "write the key to this new `FILE`; - is stdout")
	given := cmd.Flags().String("hash", "", "register the existing key with this `HASH`")
	expires := cmd.Flags().String("expires", "", "expire after a duration, or at a `TIME` (default: never)")
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		if (path == "") == (*given == "") {
			return exit.Usage("pass either --out FILE for a new key, or --hash for an existing one")
		}
		expiry, err := parseExpiry(*expires, time.Now())
		if err != nil {
			return err
		}
		var hash access.KeyHash
		if *given != "" {
			if hash, err = access.ParseKeyHash(*given); err != nil {
				return exit.Usage("--hash: %w", err)
			}
		} else if _, err = readUser(ctx, s, args[0]); err == nil { // a mistyped name leaves no file
			hash, err = generateKey(std, path) // first, so that a registered key cannot be lost
		}
		if err != nil {
			return err
		}
		key := &v1.ApiKey{Hash: hash.String(), ExpireTime: expiry}
		resp, err := updateUser(ctx, s, args[0], func(u *v1.User) error {
			u.Keys = append(slices.DeleteFunc(u.GetKeys(), hasID(key.GetHash())), key)
			return nil
		})
		if err != nil && path != "" {
			retry := []string{"malachi", "key", "create", args[0], "--hash", key.GetHash()}
			if expiry != nil {
				retry = append(retry, "--expires", terminal.Cell(expiry))
			}
			terminal.Say(std.Err, "malachi: the key was written but may not be registered. To retry with it: %s",
				terminal.Quote(retry...))
		}
		if err != nil {
			return err
		}
		terminal.Say(std.Err, "the user %s has the key %s, which expires: %s", args[0], hash.ID(), formatExpiry(expiry))
		return checkConfirmed(resp.GetUnconfirmedBrokers())
	})
	return cmd
}

// parseExpiry accepts a duration from now or a time. It returns nil for no expiry.
func parseExpiry(text string, now time.Time) (*timestamppb.Timestamp, error) {
	if text == "" || text == "never" {
		return nil, nil
	}
	lifetime, err := values.Duration(text)
	at := now.Add(lifetime)
	if err != nil {
		at, err = values.Time(text, now)
	}
	if errors.Is(err, values.ErrNoZone) {
		return nil, exit.Usage("--expires %q: %w", text, err)
	}
	if err != nil || !at.After(now) {
		return nil, exit.Usage("--expires %q: want a duration such as 90d, a future time such as %s, or never",
			text, now.AddDate(1, 0, 0).Format(time.RFC3339))
	}
	return timestamppb.New(at.Add(time.Second - 1).Truncate(time.Second)), nil
}

func formatExpiry(at *timestamppb.Timestamp) string {
	switch {
	case at == nil:
		return "never"
	case at.AsTime().Before(time.Now()):
		return terminal.Cell(at) + " (expired)"
	}
	return terminal.Cell(at)
}

// hasID matches a key by its ID or its whole hash.
func hasID(id string) func(*v1.ApiKey) bool {
	return func(k *v1.ApiKey) bool { return strings.EqualFold(k.GetId(), id) || strings.EqualFold(k.GetHash(), id) }
}

func newKeyRevoke(std terminal.Streams) *cobra.Command {
	return &cobra.Command{
		Use: "revoke USER ID", Short: "Revoke a key and its tokens", Args: flags.ArgsBetween(2, 2),
		SuggestFor: []string{"delete", "rm"},
		Long: `Revoke a key, and the tokens that were created with it. Name the key by its
hash, or by its ID from "malachi key list". Exit code 7 means that some brokers
did not confirm the change.`,
		Example: "  malachi key revoke billing 3f9a01c2",
		RunE: session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
			name, id := args[0], args[1]
			if hash, err := access.HashKey(id); err == nil {
				return exit.Usage("this is a secret key: name it by its ID, %s", hash.ID())
			}
			resp, err := updateUser(ctx, s, name, func(u *v1.User) error {
				before := len(u.GetKeys())
				u.Keys = slices.DeleteFunc(u.GetKeys(), hasID(id))
				if len(u.GetKeys()) == before {
					return fmt.Errorf("the user %s has no key %s; see malachi key list: %w",
						name, access.Quote(id), exit.ErrNothingHere)
				}
				return nil
			})
			if err != nil {
				return err
			}
			terminal.Say(std.Err, "revoked the key %s of the user %s", id, name)
			return checkConfirmed(resp.GetUnconfirmedBrokers())
		}),
	}
}

func newKeyList(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "list [USER]", Aliases: []string{"ls"}, Short: "List keys", Args: flags.ArgsBetween(0, 1),
		Long: `List the keys of one user or of all users, but not those in the brokers'
admin_keys. "malachi access status" shows when each key was last used.`,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) (err error) {
		users := make([]*v1.User, 1)
		if len(args) == 1 {
			users[0], err = readUser(ctx, s, args[0])
		} else {
			users, err = listUsers(ctx, s)
		}
		if err != nil {
			return err
		}
		for i, u := range users {
			users[i] = gate.HideVerifiers(u)
		}
		return terminal.Show(std.Out, out.Value, &v1.ListUsersResponse{Users: users}, keyTable(users...))
	})
	return cmd
}

func keyTable(users ...*v1.User) func(row func(...any)) {
	return func(row func(...any)) {
		row("USER", "KEY", "EXPIRES")
		for _, u := range users {
			for _, k := range u.GetKeys() {
				row(u.GetName(), k.GetId(), formatExpiry(k.GetExpireTime()))
			}
		}
	}
}
