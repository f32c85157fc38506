package admin

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/settings"
)

func newPolicy(std terminal.Streams) *cobra.Command {
	return flags.Group("policy", "Manage replication, retention and tiering policies",
		newPolicyCreate(std), newPolicyList(std), newPolicyDescribe(std), newPolicyUpdate(std), newPolicyPreview(std),
		newPolicyDelete(std))
}

// requireSettingFlag returns a usage error unless a policy setting was given.
func requireSettingFlag(cmd *cobra.Command) error {
	for _, p := range settings.All {
		if cmd.Flags().Changed(flagName(p.Name)) {
			return nil
		}
	}
	return exit.Usage("%s: nothing to change: pass at least one setting", cmd.CommandPath())
}

func policyTable(p *v1.Policy) func(row func(...any)) {
	return func(row func(...any)) {
		row("SETTING", "VALUE", "FROM")
		for _, f := range settings.All {
			row(f.Name, f.Text(p.GetEffective()), p.GetOrigins()[f.Name])
		}
		row("quorum", p.GetQuorum(), "replication_factor and acks")
		row("version", p.GetVersion())
	}
}

func newPolicyCreate(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "create NAME", Short: "Create a policy; unset settings are inherited from \"default\"",
		Example: "  malachi policy create week --retention-max-age 7d\n  malachi topic create clicks --policy week",
		Args:    flags.OneArg("policy"),
	}
	review := addReview(cmd, std)
	read := policyFlags(cmd.Flags())
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		set, unset, err := read()
		if err != nil {
			return err
		}
		// The topics of a policy that was deleted by force are still bound to its name.
		previewed, err := review.previewPolicy(
			&v1.PreviewPolicyRequest{Name: args[0], Settings: set, Unset: unset, Create: true})
		if err != nil {
			return err
		}
		if review.dryRun {
			return review.show(out.Value, previewed)
		}
		confirmed, err := review.confirm(previewed)
		if err != nil {
			return err
		}
		resp, err := session.CallAdmin(cmd, "create policy", api.CreatePolicy, &v1.CreatePolicyRequest{
			Name: args[0], Settings: set, Unset: unset, ConfirmDeletion: confirmed, Previewed: review.previewed,
		})
		if err != nil {
			return err
		}
		reportChange(
			std,
			resp.GetReductions(),
			resp.GetPolicy().GetWarnings(),
			"run `malachi topic bind TOPIC "+args[0]+" --yes`",
		)
		return terminal.Show(std.Out, out.Value, resp, policyTable(resp.GetPolicy()))
	}
	return cmd
}

// listPolicies returns the policies of all pages.
func listPolicies(ctx context.Context, s *session.Session) (*v1.ListPoliciesResponse, error) {
	all := &v1.ListPoliciesResponse{}
	req := &v1.ListPoliciesRequest{Page: &v1.PageRequest{PageSize: listPage}}
	for page, err := range session.Pages(ctx, s, "list policies", s.Admin().ListPolicies, req) {
		if err != nil {
			return nil, err
		}
		all.Policies = append(all.Policies, page.GetPolicies()...)
	}
	return all, nil
}

func newPolicyList(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "list", Aliases: []string{"ls"}, Short: "List policies and their explicit settings", Args: flags.NoArgs,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = session.RunE(func(ctx context.Context, s *session.Session, _ []string) error {
		all, err := listPolicies(ctx, s)
		if err != nil {
			return err
		}
		for _, p := range all.GetPolicies() {
			reportWarnings(std, p.GetWarnings())
		}
		return terminal.Show(std.Out, out.Value, all, func(row func(...any)) {
			row("NAME", "VERSION", "SETS")
			for _, p := range all.GetPolicies() {
				var sets []string
				for _, f := range settings.All {
					if p.GetOrigins()[f.Name] == "policy" {
						sets = append(sets, f.Name+"="+f.Text(p.GetEffective()))
					}
				}
				row(p.GetName(), p.GetVersion(), strings.Join(sets, ","))
			}
		})
	})
	return cmd
}

func newPolicyDescribe(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "describe NAME", Aliases: []string{"show"}, Short: "Show a policy's effective settings and their sources",
		Example: "  malachi policy describe default", Args: flags.OneArg("policy"), ValidArgsFunction: completePolicy,
	}
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		resp, err := describePolicy(cmd, args[0])
		if err != nil {
			return err
		}
		reportWarnings(std, resp.GetPolicy().GetWarnings())
		return terminal.Show(std.Out, out.Value, resp, policyTable(resp.GetPolicy()))
	}
	return cmd
}

func describePolicy(cmd *cobra.Command, name string) (*v1.DescribePolicyResponse, error) {
	return session.CallAdmin(cmd, "describe policy", api.DescribePolicy, &v1.DescribePolicyRequest{Name: name})
}

func newPolicyUpdate(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "update NAME", Short: "Change settings of a policy",
		Long: `Change the given settings of a policy. Changes apply immediately, to existing
segments too; --dry-run shows their risks first. If the replication settings
change, open segments are sealed and replaced.

` + confirmsHelp + `

A retention of 0 deletes all records, and compaction all but the last of each
key. Both always need confirmation or --yes.`,
		Example: `  malachi policy update default --replication-factor 3
  malachi policy update week --retention-max-age 14d --segment-max-age inherit`,
		Args: flags.OneArg("policy"), ValidArgsFunction: completePolicy,
	}
	var version uint64
	cmd.Flags().Var(flags.Count(&version, 0), "expect-version", "fail unless the policy has this version; 0 for any")
	review := addReview(cmd, std)
	read := policyFlags(cmd.Flags())
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := requireSettingFlag(cmd); err != nil {
			return err
		}
		set, unset, err := read()
		if err != nil {
			return err
		}
		previewed, err := review.previewPolicy(&v1.PreviewPolicyRequest{Name: args[0], Settings: set, Unset: unset})
		if err != nil {
			return err
		}
		if review.dryRun {
			return review.show(out.Value, previewed)
		}
		confirmed, err := review.confirm(previewed)
		if err != nil {
			return err
		}
		resp, err := session.CallAdmin(cmd, "update policy", api.UpdatePolicy, &v1.UpdatePolicyRequest{
			Name: args[0], ExpectVersion: version, Settings: set, Unset: unset, ConfirmDeletion: confirmed,
			Previewed: review.previewed,
		})
		if err != nil {
			return err
		}
		repeat := "repeat the command with --yes"
		if confirmed { // an earlier change holds the topics
			repeat = "run `malachi topic bind TOPIC POLICY --yes` with each topic's policy"
		}
		reportChange(std, resp.GetReductions(), resp.GetPolicy().GetWarnings(), repeat)
		return terminal.Show(std.Out, out.Value, resp, policyTable(resp.GetPolicy()))
	}
	return cmd
}

func newPolicyPreview(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "preview NAME", Short: "Show what a change would delete, upload and evict",
		Long: `Show which topics would keep fewer records if the policy had these settings, or
if --topic were bound to it, and which segments would then be due for deletion,
upload and eviction. Nothing is changed. The effect of turning compaction on is
estimated from a sample of each topic.`,
		Example: "  malachi policy preview week --retention-max-age 3d\n  malachi policy preview week --topic clicks",
		Args:    flags.OneArg("policy"), ValidArgsFunction: completePolicy,
	}
	topic := cmd.Flags().String("topic", "", "preview binding this topic to the policy")
	read := policyFlags(cmd.Flags())
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if *topic == "" {
			if err := requireSettingFlag(cmd); err != nil {
				return err
			}
		}
		set, unset, err := read()
		if err != nil {
			return err
		}
		resp, err := session.CallAdmin(cmd, "preview policy", api.PreviewPolicy, &v1.PreviewPolicyRequest{
			Name: args[0], Settings: set, Unset: unset, Topic: *topic,
		})
		if err != nil {
			return err
		}
		if out.Value == "table" {
			reportReductions(std, resp.GetReductions(), "would keep")
			reportWarnings(std, resp.GetWarnings())
			reportRisks(std, resp.GetRisks())
		}
		if out.Value == "table" && len(resp.GetTopics()) == 0 {
			if resp.GetReductions().GetCount() > 0 {
				terminal.Say(std.Err, "no sealed segment is due for deletion yet")
			} else {
				terminal.Say(std.Err, "nothing would be deleted, uploaded or evicted")
			}
			return nil
		}
		return terminal.Show(std.Out, out.Value, resp, func(row func(...any)) {
			sum := func(s *v1.SegmentSum) string {
				return fmt.Sprintf("%d (%s)", s.GetSegments(), terminal.Size(s.GetBytes()))
			}
			row("TOPIC", "SEGMENTS DELETED", "UPLOADED", "EVICTED")
			for _, t := range resp.GetTopics() {
				row(t.GetTopic(), sum(t.GetDeleted()), sum(t.GetUploaded()), sum(t.GetEvicted()))
			}
			addCompactionEstimates(row, resp.GetTopics())
		})
	}
	return cmd
}

func newPolicyDelete(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "delete NAME", Short: "Delete an unused policy",
		Long: `Delete a policy that no topic uses.

If --force deletes a policy in use, retention, uploads and eviction stop for its
topics until they are bound to another. Their ranges that were never written
refuse writes.`,
		Args: flags.OneArg("policy"), ValidArgsFunction: completePolicy,
	}
	force := cmd.Flags().Bool("force", false, "delete the policy even if it is, or may be, in use")
	var expect uint64
	cmd.Flags().Var(flags.Count(&expect, 0), "expect-version", "fail unless the policy has this version; 0 for any")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		_, err := session.CallAdmin(cmd, "delete policy", api.DeletePolicy, &v1.DeletePolicyRequest{
			Name: args[0], ExpectVersion: expect, Force: *force,
		})
		if err == nil {
			terminal.Say(std.Err, "deleted policy %s", args[0])
		}
		return err
	}
	return cmd
}

// completePolicy provides shell completion of policy names.
func completePolicy(cmd *cobra.Command, args []string, word string) ([]cobra.Completion, cobra.ShellCompDirective) {
	if len(args) > 0 {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	var all *v1.ListPoliciesResponse
	err := session.With(cmd, func(s *session.Session) (err error) {
		s.Tell = nil // completion must not wait for a starting broker
		all, err = listPolicies(cmd.Context(), s)
		return err
	})
	if err != nil {
		return nil, cobra.ShellCompDirectiveError
	}
	var names []cobra.Completion
	for _, p := range all.GetPolicies() {
		if strings.HasPrefix(p.GetName(), word) {
			names = append(names, p.GetName())
		}
	}
	return names, cobra.ShellCompDirectiveNoFileComp
}
