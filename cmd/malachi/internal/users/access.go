package users

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/gate"
)

// recentDenial is the age up to which a denial makes `access set enforce` ask first.
const recentDenial = 10 * time.Minute

func newAccess(std terminal.Streams) *cobra.Command {
	return flags.Group("access", "Turn access control on, and see who is refused",
		newAccessSet(std), newAccessStatus(std), newRevokeTokens(std))
}

func newAccessSet(std terminal.Streams) *cobra.Command {
	modes := []string{"open", "audit", "enforce"}
	cmd := &cobra.Command{
		Use: "set open|audit|enforce", Short: "Set the access mode", Args: flags.OneArg("mode"), ValidArgs: modes,
		Long: `Set the access mode of the cluster. No restart is needed.

  open     every call passes
  audit    every call passes, and "malachi access status" lists those that
           enforce would refuse
  enforce  calls need grants, and rate limits apply

Before it enforces, the command asks for confirmation if a call of the last ten
minutes would have been refused. Exit code 7 means that some brokers did not
confirm the change.`,
		Example: "  malachi access set audit",
	}
	yes := cmd.Flags().BoolP("yes", "y", false, "skip the confirmation")
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, args []string) error {
		if !slices.Contains(modes, strings.ToLower(args[0])) {
			return exit.Usage("mode %q%s", args[0], flags.DidYouMean(args[0], modes, "want open, audit or enforce"))
		}
		mode := v1.AccessMode(v1.AccessMode_value[strings.ToUpper(args[0])])
		return SetMode(ctx, s, std, mode, *yes)
	})
	return cmd
}

// SetMode sets the access mode, as "malachi access set" does.
func SetMode(ctx context.Context, s *session.Session, std terminal.Streams, mode v1.AccessMode, yes bool) error {
	if mode == v1.AccessMode_ENFORCE && !yes {
		if err := confirmEnforce(ctx, s, std); err != nil {
			return err
		}
	}
	resp, err := session.Call(ctx, s, "set access mode", s.Access().SetAccess, &v1.SetAccessRequest{Mode: mode})
	if err != nil {
		return err
	}
	terminal.Say(std.Err, "the access mode is %s", formatMode(resp.GetMode()))
	return checkConfirmed(resp.GetUnconfirmedBrokers())
}

// confirmEnforce asks if enforcing would refuse callers that were active recently.
func confirmEnforce(ctx context.Context, s *session.Session, std terminal.Streams) error {
	status, err := session.Call(ctx, s, "access status", s.Access().GetAccessStatus, &v1.GetAccessStatusRequest{})
	if err != nil || status.GetMode() == v1.AccessMode_ENFORCE {
		return err
	}
	if status.GetMode() == v1.AccessMode_OPEN {
		terminal.Say(std.Err, "malachi: the mode was open, so callers without grants were not recorded. "+
			"If clients fail now, run malachi access set audit")
	}
	if down := status.GetUnreachableBrokers(); len(down) > 0 {
		terminal.Say(std.Err, "malachi: the denials of these brokers are unknown: %s", strings.Join(down, ", "))
	}
	_, wouldBeRefused := splitDenials(status.GetDenials())
	recent := slices.DeleteFunc(wouldBeRefused, func(d *v1.Denial) bool {
		return time.Since(d.GetLastTime().AsTime()) > recentDenial
	})
	if len(recent) == 0 {
		return nil
	}
	err = terminal.ShowTable(std.Err, func(row func(...any)) { writeDenials(row, "WOULD BE REFUSED", recent) })
	if err != nil {
		return err
	}
	return flags.Confirm(ctx, std, false, "These calls of the last ten minutes would be refused. Enforce anyway?")
}

func newAccessStatus(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "status", Short: "Show refused callers and the grants they need", Args: flags.NoArgs,
		Long: `Show the access mode, the calls that were or would be refused, the commands that
would allow them, and the last use of each key. Brokers keep these in memory, so
they cover the time since each broker started.`,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, _ []string) error {
		status, err := session.Call(ctx, s, "access status", s.Access().GetAccessStatus, &v1.GetAccessStatusRequest{})
		if err != nil {
			return err
		}
		return terminal.Show(std.Out, out.Value, status, func(row func(...any)) { writeStatus(row, status) })
	})
	return cmd
}

func writeStatus(row func(...any), status *v1.GetAccessStatusResponse) {
	row("Access mode: " + formatMode(status.GetMode()))
	for _, warning := range status.GetWarnings() {
		row("Warning: " + warning)
	}
	if down := status.GetUnreachableBrokers(); len(down) > 0 {
		row("Warning: this list lacks the brokers that did not respond: " + strings.Join(down, ", "))
	}
	row()
	switch {
	case status.GetMode() == v1.AccessMode_OPEN:
		row("Calls are not checked. To see who would be refused, run: malachi access set audit")
	case len(status.GetDenials()) == 0:
		row("No recorded call lacks a grant.")
	case status.GetMode() == v1.AccessMode_AUDIT:
		writeAuditDenials(row, status.GetDenials())
	default:
		writeDenials(row, "REFUSED", status.GetDenials())
	}
	if len(status.GetKeys()) > 0 {
		row()
		row("USER", "KEY", "LAST USED")
	}
	for _, k := range status.GetKeys() {
		row(k.GetUser(), k.GetKeyId(), k.GetLastTime())
	}
}

// splitDenials separates the calls that every mode refuses from those that only enforce refuses.
func splitDenials(all []*v1.Denial) (refused, wouldBeRefused []*v1.Denial) {
	for _, d := range all {
		if gate.IsEnforcedDespite(access.Audit, d.GetProcedure()) {
			refused = append(refused, d)
		} else {
			wouldBeRefused = append(wouldBeRefused, d)
		}
	}
	return refused, wouldBeRefused
}

func writeAuditDenials(row func(...any), all []*v1.Denial) {
	refused, wouldBeRefused := splitDenials(all)
	if len(wouldBeRefused) > 0 {
		writeDenials(row, "WOULD BE REFUSED", wouldBeRefused)
	} else {
		row("Enforcing would not change the outcome of any recorded call.")
	}
	if len(refused) > 0 {
		row()
		writeDenials(row, "REFUSED IN EVERY MODE", refused)
	}
}

// writeDenials lists denials, followed by one command per user that adds the missing grants.
func writeDenials(row func(...any), title string, denials []*v1.Denial) {
	missing := map[string]access.Grants{}
	row(title, "ADDRESS", "CALLS", "LAST", "CALL", "NEEDS")
	for _, d := range denials {
		call := d.GetProcedure()
		if strings.HasPrefix(call, "/malachi.") {
			call = call[strings.LastIndexByte(call, '/')+1:]
		}
		row(d.GetUser(), d.GetAddress(), d.GetCount(), d.GetLastTime(), call,
			cmp.Or(formatGrants(d.GetMissing()), d.GetMessage()))
		if grants, _ := gate.ParseGrants(d.GetMissing()); len(grants) > 0 {
			missing[d.GetUser()] = append(missing[d.GetUser()], grants...)
		}
	}
	if len(missing) > 0 {
		row()
		row("To allow these calls:")
	}
	for _, name := range slices.Sorted(maps.Keys(missing)) {
		row(
			"  " + terminal.Quote(
				append([]string{"malachi", "user", "grant", name}, formatGrantFlags(missing[name])...)...),
		)
	}
	if slices.ContainsFunc(slices.Concat(slices.Collect(maps.Values(missing))...), func(g access.Grant) bool {
		return g.Action == access.Manage || g.Action == access.Operate || g.Action == access.Admin
	}) {
		row(
			"Check before you run these: --manage can delete the topic, and --cluster operate or admin affects all users.",
		)
	}
	if missing[access.Anonymous] != nil {
		row(fmt.Sprintf("Grants to %s apply to everyone without a key. Prefer giving these callers a user and a key.",
			access.Anonymous))
	}
}

func newRevokeTokens(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "revoke-tokens", Short: "Revoke all short-lived tokens", Args: flags.NoArgs,
		Long: `Revoke every token from "malachi token create" or CreateToken. API keys and OIDC
logins keep working. Exit code 7 means that some brokers did not confirm the
change.`,
	}
	yes := cmd.Flags().BoolP("yes", "y", false, "skip the confirmation")
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, _ []string) error {
		if err := flags.Confirm(ctx, std, *yes, "Revoke the tokens of all users?"); err != nil {
			return err
		}
		resp, err := session.Call(ctx, s, "revoke tokens", s.Access().SetAccess,
			&v1.SetAccessRequest{RevokeTokens: true})
		if err != nil {
			return err
		}
		terminal.Say(std.Err, "revoked all tokens")
		return checkConfirmed(resp.GetUnconfirmedBrokers())
	})
	return cmd
}
