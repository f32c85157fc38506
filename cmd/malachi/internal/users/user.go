package users

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/api/gate"
)

func newUser(std terminal.Streams) *cobra.Command {
	return flags.Group("user", "Manage users and their grants", newUserCreate(std), newUserGrant(std),
		newUserRevoke(std), newUserLimit(std), newUserList(std), newUserDescribe(std), newUserDelete(std),
		newUserExport(std), newUserImport(std))
}

// showsUser makes cmd print the user that change has stored, also if change returns exit.ErrPartly.
func showsUser(
	cmd *cobra.Command, std terminal.Streams,
	change func(ctx context.Context, s *session.Session, name string) (*v1.PutUserResponse, error),
) *cobra.Command {
	out := flags.MessageOutput(cmd)
	cmd.Args = flags.OneArg("user")
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		resp, err := change(ctx, s, args[0])
		if err != nil && !errors.Is(err, exit.ErrPartly) {
			return err
		}
		resp.User = gate.HideVerifiers(resp.GetUser())
		if err := terminal.Show(std.Out, out.Value, resp, userTable(resp.GetUser())); err != nil {
			return err
		}
		return errors.Join(err, checkConfirmed(resp.GetUnconfirmedBrokers()))
	})
	return cmd
}

func hasKafkaCredentials(u *v1.User) bool {
	return len(u.GetPasswords().GetScram()) > 0 || len(u.GetCertificates().GetSubjects()) > 0
}

func userTable(users ...*v1.User) func(row func(...any)) {
	return func(row func(...any)) {
		header := []any{"USER", "KEYS", "GRANTS", "OIDC", "LIMITS"}
		if slices.ContainsFunc(users, hasKafkaCredentials) {
			header = append(header, "PASSWORD", "CERTIFICATES")
		}
		row(header...)
		for _, u := range users {
			row([]any{
				u.GetName(), len(u.GetKeys()), formatAccess(u), formatConditions(u.GetOidc()),
				formatLimits(u.GetLimits()), formatPasswords(u), strings.Join(u.GetCertificates().GetSubjects(), "; "),
			}[:len(header)]...)
		}
	}
}

func formatLimits(l *v1.UserLimits) string {
	var words []string
	if n := l.GetWriteBytesPerSecond(); n > 0 {
		words = append(words, "write "+values.SizeText(n)+"/s")
	}
	if n := l.GetReadBytesPerSecond(); n > 0 {
		words = append(words, "read "+values.SizeText(n)+"/s")
	}
	if n := l.GetOpenCalls(); n > 0 {
		words = append(words, terminal.Count(n, "open call"))
	}
	if n := l.GetRanges(); n > 0 {
		words = append(words, terminal.Count(n, "range"))
	}
	return strings.Join(words, ", ")
}

func newUserCreate(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "create USER", Short: "Create a user", SuggestFor: []string{"add", "new"},
		Long: "Create a user with grants. Then give it a key with \"malachi key create\" or a\n" +
			"password with \"malachi password set\", or match it to people with --oidc or\n" +
			"to programs with --certificate.\n\n" + patternHelp + "\n\n" + conditionHelp,
		Example: `  malachi user create shop --write 'shop.*' --manage 'shop.*' --policy week
  malachi user create billing --consume shop.orders/billing
  malachi user create ops --oidc groups=sre --cluster operate
  malachi user create ci --oidc 'repository == acme/shop && ref_type == tag'`,
	}
	f := addUserFlags(cmd)
	return showsUser(cmd, std, func(ctx context.Context, s *session.Session, name string) (*v1.PutUserResponse, error) {
		grants, err := f.parse()
		if err == nil {
			err = (&access.User{Name: name, Claims: f.claims, Certificates: f.subjects}).Validate()
		}
		if err != nil {
			return nil, err
		}
		return session.Call(ctx, s, "create user", s.Access().PutUser, &v1.PutUserRequest{
			User: &v1.User{
				Name: name, Grants: gate.GrantsToProto(grants), Oidc: f.claims,
				Passwords: &v1.Passwords{}, Certificates: &v1.Certificates{Subjects: f.subjects},
			},
			ExpectVersion: new(uint64(0)),
		})
	})
}

func newUserGrant(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "grant USER", Short: "Add grants to a user",
		Long: "Add grants to a user. The grants of the user \"anonymous\" apply to callers\n" +
			"without a credential.\n\n" + patternHelp + "\n\n" + conditionHelp,
		Example: "  malachi user grant billing --read prices",
	}
	f := addUserFlags(cmd)
	return showsUser(cmd, std, func(ctx context.Context, s *session.Session, name string) (*v1.PutUserResponse, error) {
		added, err := f.parseSome()
		if err != nil {
			return nil, err
		}
		return updateUser(ctx, s, name, func(u *v1.User) error {
			held, err := gate.ParseGrants(u.GetGrants())
			u.Grants = gate.GrantsToProto(append(held, added...).Sorted())
			u.Oidc = slices.Compact(slices.Sorted(slices.Values(slices.Concat(u.GetOidc(), f.claims))))
			subjects := slices.Concat(u.GetCertificates().GetSubjects(), f.subjects)
			u.Certificates = &v1.Certificates{Subjects: slices.Compact(slices.Sorted(slices.Values(subjects)))}
			return err
		})
	})
}

func newUserRevoke(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "revoke USER", Short: "Remove grants from a user",
		Long: `Remove grants from a user. Name each one as "malachi user describe" shows it.
Exit code 7 means that a wider grant or a Kafka ACL still gives the user the
same right, or that some brokers did not confirm the change.`,
		Example: "  malachi user revoke billing --read prices",
	}
	f := addUserFlags(cmd)
	return showsUser(cmd, std, func(ctx context.Context, s *session.Session, name string) (*v1.PutUserResponse, error) {
		removed, err := f.parseSome()
		if err != nil {
			return nil, err
		}
		shared, err := listACLs(ctx, s, access.Everyone)
		if err != nil {
			return nil, err
		}
		resp, err := updateUser(ctx, s, name, func(u *v1.User) error { return removeGrants(u, removed, f) })
		if err != nil {
			return nil, err
		}
		return resp, checkRevoked(resp.GetUser(), shared, removed)
	})
}

// checkRevoked returns exit.ErrPartly if a user still has the right of a removed grant. shared has
// the ACLs of all users.
func checkRevoked(u *v1.User, shared []access.ACL, removed access.Grants) error {
	left, _ := gate.ParseGrants(u.GetGrants()) // removeGrants has parsed them
	acls := access.SortACLs(append(gate.ACLsIn(u), shared...))
	user := &access.User{Name: u.GetName(), Certificates: u.GetCertificates().GetSubjects()}
	var kept []string
	for _, g := range removed {
		if i := slices.IndexFunc(left, func(held access.Grant) bool { return held.Covers(g) }); i >= 0 {
			kept = append(kept, fmt.Sprintf("`%s` includes `%s`", left[i], g))
		} else if acls.Allow(user, g) {
			kept = append(kept, fmt.Sprintf("Kafka ACLs allow `%s`", g))
		}
	}
	if len(kept) == 0 {
		return nil
	}
	return fmt.Errorf("the change is stored, but %s still has access, because %s: see `malachi user describe`: %w",
		u.GetName(), strings.Join(kept, ", and "), exit.ErrPartly)
}

// removeGrants fails unless u has exactly these grants, and the claims and certificates of f, so
// that a typo cannot pass for a revocation.
func removeGrants(u *v1.User, grants access.Grants, f *grantFlags) error {
	claims, subjects := f.claims, u.GetCertificates().GetSubjects()
	held, err := gate.ParseGrants(u.GetGrants())
	if err != nil {
		return err
	}
	for _, g := range grants {
		if !slices.Contains(held, g) {
			return fmt.Errorf("nothing was revoked: %s has no grant `%s`; it has [%s]: %w",
				u.GetName(), g, formatGrants(u.GetGrants()), exit.ErrNothingHere)
		}
	}
	for _, claim := range claims {
		if !slices.Contains(u.GetOidc(), claim) {
			return fmt.Errorf("nothing was revoked: %s has no OIDC claim %q; it has %q: %w",
				u.GetName(), claim, u.GetOidc(), exit.ErrNothingHere)
		}
	}
	for _, subject := range f.subjects {
		if !slices.Contains(subjects, subject) {
			return fmt.Errorf("nothing was revoked: %s has no certificate %q; it has %q: %w",
				u.GetName(), subject, subjects, exit.ErrNothingHere)
		}
	}
	u.Certificates = &v1.Certificates{
		Subjects: slices.DeleteFunc(subjects, func(s string) bool { return slices.Contains(f.subjects, s) }),
	}
	u.Grants = gate.GrantsToProto(
		slices.DeleteFunc(held, func(g access.Grant) bool { return slices.Contains(grants, g) }),
	)
	u.Oidc = slices.DeleteFunc(u.GetOidc(), func(claim string) bool { return slices.Contains(claims, claim) })
	return nil
}

func newUserLimit(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "limit USER", Short: "Set a user's rate limits",
		Long: `Set a user's limits, which apply in the access mode enforce. --ranges counts for
the whole cluster, and the others for each broker. 0 removes a limit. Limits
that are not named stay as they are.`,
		Example: "  malachi user limit shop --write-rate 20MB",
	}
	var write, read, calls, ranges uint64
	fl := cmd.Flags()
	fl.Var(flags.Rate(&write), "write-rate", "bytes produced per second")
	fl.Var(flags.Rate(&read), "read-rate", "bytes read per second")
	fl.Var(flags.Count(&calls, 0), "open-calls", "concurrent calls and streams")
	fl.Var(flags.Count(&ranges, 0), "ranges", "active ranges of the topics that the user may manage")
	return showsUser(cmd, std, func(ctx context.Context, s *session.Session, name string) (*v1.PutUserResponse, error) {
		if !slices.ContainsFunc([]string{"write-rate", "read-rate", "open-calls", "ranges"}, fl.Changed) {
			return nil, exit.Usage("name a limit with --write-rate, --read-rate, --open-calls or --ranges")
		}
		for flag, n := range map[string]uint64{"open-calls": calls, "ranges": ranges} {
			if n > math.MaxUint32 {
				return nil, exit.Usage("--%s %d: want at most %d, or 0 for no limit", flag, n, uint32(math.MaxUint32))
			}
		}
		choose := func(flag string, given, stored uint64) uint64 {
			if fl.Changed(flag) {
				return given
			}
			return stored
		}
		return updateUser(ctx, s, name, func(u *v1.User) error {
			u.Limits = &v1.UserLimits{
				WriteBytesPerSecond: choose("write-rate", write, u.GetLimits().GetWriteBytesPerSecond()),
				ReadBytesPerSecond:  choose("read-rate", read, u.GetLimits().GetReadBytesPerSecond()),
				OpenCalls:           uint32(choose("open-calls", calls, uint64(u.GetLimits().GetOpenCalls()))),
				Ranges:              uint32(choose("ranges", ranges, uint64(u.GetLimits().GetRanges()))),
			}
			return nil
		})
	})
}

func newUserList(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List users", Args: flags.NoArgs,
		Long: `List users. The JSON and YAML output has the verifiers of passwords, which are
secret. For a backup, use "malachi user export".`,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, _ []string) error {
		backup, err := readBackup(ctx, s)
		if err != nil {
			return err
		}
		all := backup.GetUsers()
		if n := len(backup.GetOtherAcls()) + len(backup.GetOtherDenyAcls()); n > 0 && out.Value == "table" {
			terminal.Say(std.Err, "malachi: principals without a user have %s: see `malachi acl list`",
				terminal.Count(n, "Kafka ACL"))
		}
		if out.Value != "table" && slices.ContainsFunc(all, func(u *v1.User) bool { return u.GetPasswords() != nil }) {
			terminal.Say(std.Err, "malachi: keep this output secret, because it allows guessing passwords; "+
				"`malachi user export FILE` writes a private file")
		}
		return terminal.Show(std.Out, out.Value, backup, userTable(all...))
	})
	return cmd
}

func newUserDescribe(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "describe USER", Short: "Show a user's grants, ACLs, limits, stored bytes and credentials",
		Args: flags.OneArg("user"), SuggestFor: []string{"show", "get"},
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		u, err := readUser(ctx, s, args[0])
		if err != nil {
			return err
		}
		if u.GetVersion() == 0 { // anonymous can have ACLs before it is stored
			own, err := listACLs(ctx, s, access.PrincipalOf(u.GetName()))
			if err != nil {
				return err
			}
			u.Acls, u.DenyAcls = gate.ACLsToProto(own)
		}
		shared, err := listACLs(ctx, s, access.Everyone)
		if err != nil {
			return err
		}
		if u.GetName() == access.Anonymous {
			shared = access.ACLs(shared).Denying()
		}
		var sized *v1.ListUsersResponse
		if u.GetVersion() > 0 {
			sized, err = session.Call(ctx, s, "measure the user's topics", s.Access().ListUsers,
				&v1.ListUsersRequest{Name: u.GetName(), WithStoredBytes: true})
			if err != nil {
				return err
			}
		}
		return terminal.Show(std.Out, out.Value, gate.HideVerifiers(u), func(row func(...any)) {
			userTable(u)(row)
			if bytes := sized.GetStoredBytes(); bytes > 0 {
				row()
				row("The topics that this user may manage store " + terminal.Size(bytes) + ".")
			}
			if len(u.GetKeys()) > 0 {
				row()
				keyTable(u)(row)
			}
			addACLRows(append(gate.ACLsIn(u), shared...), row)
		})
	})
	return cmd
}

func newUserDelete(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "delete USER", Aliases: []string{"rm"}, Short: "Delete a user and revoke its credentials",
		Long: `Delete a user and its ALLOW ACLs. This revokes its keys, tokens, password and
certificates. Exit code 7 means that some brokers did not confirm the change.`,
		Args: flags.OneArg("user"),
	}
	yes := cmd.Flags().BoolP("yes", "y", false, "skip the confirmation")
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		u, err := readUser(ctx, s, args[0])
		if err == nil {
			with := terminal.Count(len(u.GetKeys()), "key")
			if n := len(u.GetAcls()); n > 0 {
				with += " and " + terminal.Count(n, "Kafka ACL")
			}
			err = flags.Confirm(ctx, std, *yes, fmt.Sprintf("Delete the user %s with %s?", u.GetName(), with))
		}
		if err != nil {
			return err
		}
		resp, err := session.Call(ctx, s, "delete user", s.Access().DeleteUser,
			&v1.DeleteUserRequest{Name: u.GetName()})
		if err != nil {
			return err
		}
		terminal.Say(std.Err, "deleted the user %s", u.GetName())
		return checkConfirmed(resp.GetUnconfirmedBrokers())
	})
	return cmd
}
