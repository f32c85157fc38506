package users

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
)

// aclPage is how many ACLs one call lists or creates.
const aclPage = 1000

func newACL(std terminal.Streams) *cobra.Command {
	return flags.Group("acl", "List and delete the ACLs of Kafka's tools", newACLList(std), newACLDelete(std))
}

// parsePrincipal accepts a user's name in place of its principal.
func parsePrincipal(word string) (string, error) {
	switch {
	case word == "":
		return "", exit.Usage("the principal is empty: name one, such as User:billing")
	case strings.HasPrefix(word, access.PrincipalPrefix):
		return word, nil
	}
	return access.PrincipalOf(word), nil
}

// listACLs returns the ACLs of a principal, or all if it is empty.
func listACLs(ctx context.Context, s *session.Session, principal string) (all []access.ACL, _ error) {
	req := &v1.ListAclsRequest{Principal: principal, AcceptDeny: true, Page: &v1.PageRequest{PageSize: aclPage}}
	for page, err := range session.Pages(ctx, s, "list ACLs", s.Access().ListAcls, req) {
		if err != nil {
			return nil, err
		}
		all = append(all, gate.ACLsIn(page)...)
	}
	return access.SortACLs(all), nil
}

// readBackup returns all users, and the ACLs that belong to none of them.
func readBackup(ctx context.Context, s *session.Session) (*v1.ListUsersResponse, error) {
	users, err := listUsers(ctx, s)
	if err != nil {
		return nil, err
	}
	acls, err := listACLs(ctx, s, "")
	if err != nil {
		return nil, err
	}
	return gate.NewUserBackup(users, acls), nil
}

// createACLs creates any number of ACLs, and returns the brokers that did not confirm a DENY ACL.
func createACLs(ctx context.Context, s *session.Session, all []access.ACL) (unconfirmed []string, _ error) {
	for chunk := range slices.Chunk(all, aclPage) {
		req := gate.NewACLChange(chunk, nil)
		resp, err := session.Call(ctx, s, "create ACLs", s.Access().ChangeAcls, req)
		if err != nil {
			return nil, err
		}
		unconfirmed = append(unconfirmed, resp.GetUnconfirmedBrokers()...)
	}
	return unconfirmed, nil
}

func aclTable(all []access.ACL) func(row func(...any)) {
	return func(row func(...any)) {
		row("PRINCIPAL", "PERMISSION", "OPERATION", "RESOURCE", "PATTERN", "NAME")
		for _, a := range all {
			permission, pattern := "ALLOW", "LITERAL"
			if a.Deny {
				permission = "DENY"
			}
			if a.Prefixed {
				pattern = "PREFIXED"
			}
			row(a.Principal, permission, a.Operation, v1.Acl_ResourceType(a.Resource), pattern, a.Name)
		}
	}
}

// addACLRows lists ACLs below another table, if there are any.
func addACLRows(all []access.ACL, row func(...any)) {
	if len(all) > 0 {
		row()
		aclTable(all)(row)
	}
}

// formatAccess lists a user's grants, and counts its ACLs.
func formatAccess(u *v1.User) string {
	text := formatGrants(u.GetGrants())
	if n := len(u.GetAcls()); n > 0 {
		text = strings.TrimPrefix(text+", "+terminal.Count(n, "Kafka ACL"), ", ")
	}
	if n := len(u.GetDenyAcls()); n > 0 {
		text = strings.TrimPrefix(text+", "+terminal.Count(n, "DENY ACL"), ", ")
	}
	return text
}

func newACLList(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "list [PRINCIPAL]", Aliases: []string{"ls"}, Short: "List Kafka ACLs", Args: flags.ArgsBetween(0, 1),
		Long: `List the ACLs that Kafka's tools have created, including those of principals
that have no user yet. Each allows or denies its operation from any host.`,
		Example: "  malachi acl list\n  malachi acl list User:billing",
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) (err error) {
		principal := ""
		if len(args) > 0 {
			if principal, err = parsePrincipal(args[0]); err != nil {
				return err
			}
		}
		all, err := listACLs(ctx, s, principal)
		if err != nil {
			return err
		}
		listed := &v1.ListAclsResponse{}
		listed.Acls, listed.DenyAcls = gate.ACLsToProto(all)
		return terminal.Show(std.Out, out.Value, listed, aclTable(all))
	})
	return cmd
}

func newACLDelete(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "delete PRINCIPAL", Aliases: []string{"rm"}, Short: "Delete a principal's Kafka ACLs",
		Long: `Delete all ALLOW ACLs of a principal, or those that the flags select. This needs
confirmation or --yes. A tool that has declared the ACLs can create them again.
Exit code 7 means that some brokers did not confirm the change.`,
		Example: "  malachi acl delete User:billing --name orders --operation write",
		Args:    flags.OneArg("principal"),
	}
	name := cmd.Flags().String("name", "", "delete only the ACLs with this resource `NAME` or prefix")
	operation := cmd.Flags().String("operation", "", "delete only the ACLs with this `OPERATION`, such as read")
	deny := cmd.Flags().Bool("deny", false, "delete DENY ACLs instead, which can give access")
	yes := cmd.Flags().BoolP("yes", "y", false, "skip the confirmation")
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		principal, err := parsePrincipal(args[0])
		if err != nil {
			return err
		}
		all, err := listACLs(ctx, s, principal)
		if err != nil {
			return err
		}
		// A flag that is given but empty, as from an unset variable, must not select everything.
		all = slices.DeleteFunc(all, func(a access.ACL) bool {
			hasOtherName := cmd.Flags().Changed("name") && a.Name != *name
			hasOtherOperation := cmd.Flags().Changed("operation") &&
				!strings.EqualFold(a.Operation.String(), *operation)
			return hasOtherName || hasOtherOperation || a.Deny != *deny
		})
		if len(all) == 0 {
			return fmt.Errorf("nothing was deleted: %s has no such ACL: see `malachi acl list`, "+
				"and give --deny for a DENY ACL: %w",
				access.Quote(principal), exit.ErrNothingHere)
		}
		if err := terminal.ShowTable(std.Out, aclTable(all)); err != nil {
			return err
		}
		count := terminal.Count(len(all), "ACL")
		if err := flags.Confirm(ctx, std, *yes, "Delete "+count+"?"); err != nil {
			return err
		}
		resp, err := session.Call(ctx, s, "delete ACLs", s.Access().ChangeAcls, gate.NewACLChange(nil, all))
		if err != nil {
			return err
		}
		terminal.Say(std.Err, "deleted %s", count)
		return checkConfirmed(resp.GetUnconfirmedBrokers())
	})
	return cmd
}
