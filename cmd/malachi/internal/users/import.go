package users

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"github.com/spf13/cobra"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
	"google.golang.org/protobuf/encoding/protojson"
	"sigs.k8s.io/yaml"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
)

// maxImportBytes leaves room for the JSON form of the largest access state.
const maxImportBytes = 4 * access.MaxStateBytes

var errWouldGain = errors.New("it would get Kafka ACLs that may have been revoked")

func newUserImport(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "import FILE", Short: "Create users from a backup", Args: flags.OneArg("file"),
		Long: `Create the users in a file from "malachi user export", or in the JSON or YAML
output of "malachi user list"; - reads stdin. Their keys, passwords and
certificates work again, including any that were revoked since the export.

A user that exists and differs is skipped unless --replace is given, and the
exit code is 7. The file's Kafka ACLs are created too, but an existing user gets
new ALLOW ACLs only with --replace. DENY ACLs are always created, and first.
Users and ACLs that are not in the file stay as they are.

A user that "malachi restore" has brought back, and that is unchanged since, is
kept without --replace. That is no failure.`,
		Example: "  malachi user import users.json",
	}
	replace := cmd.Flags().Bool("replace", false, "overwrite existing users")
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		return Import(ctx, s, std, args[0], *replace)
	})
	return cmd
}

// Import creates the users and ACLs of an export, as "malachi user import" does.
func Import(ctx context.Context, s *session.Session, std terminal.Streams, path string, replace bool) error {
	backup, err := readExport(path, std.In)
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	var existing existingUsers // with --replace, none needs protection
	acls := listBackupACLs(backup)
	if !replace {
		if existing, err = readExistingUsers(ctx, s, len(acls) > 0); err != nil {
			return err
		}
	}
	// DENY ACLs come first, so that an interrupted import gives nobody too much.
	unconfirmed, err := createACLs(ctx, s, acls.Denying())
	if err != nil {
		return err
	}
	others := slices.DeleteFunc(gate.ACLsOf(backup.GetOtherAcls(), nil), existing.wouldGain)
	if _, err := createACLs(ctx, s, others); err != nil {
		return err
	}
	users, imported := backup.GetUsers(), 0
	for _, u := range users {
		resp, err := importUser(ctx, s, u, existing, replace)
		isSkipped := errors.Is(err, client.ErrUserExists) || errors.Is(err, errWouldGain)
		switch {
		case isSkipped && existing.restored[u.GetName()]: // the file can have what was revoked since
			imported++
			terminal.Say(std.Err, "malachi: kept %s as the restore has brought it back; --replace overwrites it",
				u.GetName())
		case errors.Is(err, client.ErrUserExists):
			terminal.Say(std.Err, "malachi: skipped %s, which exists and differs", u.GetName())
		case errors.Is(err, errWouldGain):
			terminal.Say(std.Err, "malachi: skipped %s: %v", u.GetName(), err)
		case err != nil && imported > 0:
			return fmt.Errorf("imported %d of %d users, then %s failed: %w: %w",
				imported, len(users), u.GetName(), err, exit.ErrPartly)
		case err != nil:
			return fmt.Errorf("user %s: %w", u.GetName(), err)
		default:
			imported++
			if len(existing.restored) > 0 && !existing.principals[access.PrincipalOf(u.GetName())] {
				terminal.Say(std.Err, "malachi: created %s, which the restored backup lacks: if it had been deleted "+
					"on purpose, delete it again", u.GetName())
			}
			unconfirmed = append(unconfirmed, resp.GetUnconfirmedBrokers()...)
		}
	}
	if imported < len(users) {
		return fmt.Errorf("imported %d of %d users; --replace overwrites the others: %w",
			imported, len(users), exit.ErrPartly)
	}
	if skipped := len(backup.GetOtherAcls()) - len(others); skipped > 0 && len(existing.restored) > 0 {
		terminal.Say(std.Err, "malachi: skipped %s that the restored backup lacks; --replace creates them",
			terminal.Count(skipped, "Kafka ACL"))
	} else if skipped > 0 {
		return fmt.Errorf("skipped %s that would give existing users more access; --replace creates them: %w",
			terminal.Count(skipped, "Kafka ACL"), exit.ErrPartly)
	}
	terminal.Say(std.Err, "imported %s", terminal.Count(imported, "user"))
	me, err := session.Call(ctx, s, "read the access mode", s.Access().WhoAmI, &v1.WhoAmIRequest{})
	if err == nil && me.GetMode() != v1.AccessMode_ENFORCE {
		terminal.Say(std.Err, "malachi: their grants are not enforced until you run `malachi access set enforce`")
	}
	return checkConfirmed(slices.Compact(slices.Sorted(slices.Values(unconfirmed))))
}

// existingUsers is what the cluster had before an import. The zero value has no users.
type existingUsers struct {
	principals map[string]bool
	acls       access.ACLs
	// restored has the names of the users that a restore has brought back, and that are unchanged.
	restored map[string]bool
}

// readExistingUsers reads nothing more for a file without ACLs, unless a restore has brought users.
func readExistingUsers(ctx context.Context, s *session.Session, hasACLs bool) (existingUsers, error) {
	first, err := session.Call(ctx, s, "list users", s.Access().ListUsers,
		&v1.ListUsersRequest{Page: &v1.PageRequest{PageSize: 1}, AcceptDeny: true, WithRestoredVersion: true})
	if err != nil || (!hasACLs && first.RestoredVersion == nil) {
		return existingUsers{}, err
	}
	current, err := readBackup(ctx, s)
	e := existingUsers{principals: map[string]bool{}, acls: listBackupACLs(current), restored: map[string]bool{}}
	for _, u := range current.GetUsers() {
		if first.RestoredVersion != nil && u.GetVersion() == first.GetRestoredVersion() {
			e.restored[u.GetName()] = true
		}
		e.principals[access.PrincipalOf(u.GetName())] = true
		for _, subject := range u.GetCertificates().GetSubjects() {
			e.principals[access.PrincipalPrefix+subject] = true
		}
	}
	// The ACLs of everyone, and of callers without a credential, need no stored user. Only in an
	// empty cluster can none of them have been revoked.
	if len(e.principals)+len(e.acls) > 0 {
		e.principals[access.PrincipalOf(access.Anonymous)] = true
		e.principals[access.Everyone] = true
	}
	return e, err
}

// wouldGain reports whether an ACL is new to an existing user. It may have been revoked on purpose.
func (e existingUsers) wouldGain(a access.ACL) bool {
	return e.principals[a.Principal] && !e.acls.Has(a)
}

func listBackupACLs(backup *v1.ListUsersResponse) access.ACLs {
	all := gate.ACLsOf(backup.GetOtherAcls(), backup.GetOtherDenyAcls())
	for _, u := range backup.GetUsers() {
		all = append(all, gate.ACLsIn(u)...)
	}
	return access.SortACLs(all)
}

// importUser stores a user and then its ALLOW ACLs. Errors: client.ErrUserExists, errWouldGain, and
// those of the calls.
func importUser(
	ctx context.Context, s *session.Session, u *v1.User, existing existingUsers, replace bool,
) (*v1.PutUserResponse, error) {
	acls := gate.ACLsOf(u.GetAcls(), nil)
	if slices.ContainsFunc(acls, existing.wouldGain) {
		return nil, errWouldGain
	}
	// Unset, these would keep what the stored user has.
	u.Passwords = cmp.Or(u.GetPasswords(), &v1.Passwords{})
	u.Certificates = cmp.Or(u.GetCertificates(), &v1.Certificates{})
	u.Acls, u.DenyAcls = nil, nil
	req := &v1.PutUserRequest{User: u}
	if !replace {
		req.ExpectVersion = new(uint64(0))
	}
	resp, err := session.Call(ctx, s, "import user", s.Access().PutUser, req)
	if err != nil {
		return nil, err
	}
	if _, err := createACLs(ctx, s, acls); err != nil {
		return nil, fmt.Errorf(
			"it was stored without some of its ACLs, which --replace adds: %w: %w",
			err,
			exit.ErrPartly,
		)
	}
	return resp, nil
}

// readExport parses and validates a whole file, so that a mistake in it changes nothing.
func readExport(path string, in io.Reader) (*v1.ListUsersResponse, error) {
	if path != "-" {
		f, err := os.Open(path)
		if err != nil {
			return nil, errors.Unwrap(err) // the caller names the file
		}
		defer func() { _ = f.Close() }() // it was only read
		in = f
	}
	text, err := io.ReadAll(transform.NewReader(io.LimitReader(in, maxImportBytes), unicode.BOMOverride(transform.Nop)))
	if err == nil && !bytes.HasPrefix(bytes.TrimSpace(text), []byte("{")) {
		text, err = yaml.YAMLToJSONStrict(text)
	}
	var export v1.ListUsersResponse
	if err == nil {
		err = protojson.Unmarshal(text, &export)
	}
	if err != nil {
		return nil, exit.Usage("want the output of malachi user list -o json: %.300s", access.Redact(err.Error()))
	}
	seen := map[string]bool{}
	for i, u := range export.GetUsers() {
		if err := validateUser(u); err != nil {
			return nil, fmt.Errorf("user %d: %w", i+1, err)
		}
		if seen[u.GetName()] {
			return nil, exit.Usage("the user %s is listed twice: remove one entry", u.GetName())
		}
		seen[u.GetName()] = true
	}
	if _, err := gate.ParseACLs(export.GetOtherAcls(), export.GetOtherDenyAcls()); err != nil {
		return nil, fmt.Errorf("otherAcls: %w", err)
	}
	return &export, nil
}

func validateUser(u *v1.User) (err error) {
	parsed := access.User{
		Name: u.GetName(), Claims: u.GetOidc(), Passwords: gate.ParsePasswords(u.GetPasswords()),
		Certificates: u.GetCertificates().GetSubjects(),
	}
	if parsed.Grants, err = gate.ParseGrants(u.GetGrants()); err != nil {
		return err
	}
	if _, err := gate.ParseACLs(u.GetAcls(), u.GetDenyAcls()); err != nil {
		return err
	}
	for _, k := range u.GetKeys() {
		hash, err := access.ParseKeyHash(k.GetHash())
		if err != nil {
			return err
		}
		parsed.Keys = append(parsed.Keys, access.Key{Hash: hash})
	}
	return cmp.Or(parsed.Validate(), access.CheckNewConditions(parsed.Claims, nil))
}
