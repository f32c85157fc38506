package admin

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/tiering/policy/override"
)

func newTopicOverride(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "override TOPIC NAME=VALUE...", Short: "Override the policy's retention or compaction for one topic",
		Long: `Override settings of the policy for one topic: retention_max_age,
retention_max_bytes (for each partition), compaction, tombstone_retention,
record_max_bytes, key_index, validate_keys and validate_values. They take the
same values as in a policy. The value inherit removes an override.

Overrides are stored and shown under Kafka's names, such as retention.ms and
cleanup.policy, which are accepted too. Kafka's compaction lags,
compression.type and timestamp settings also apply, and its other topic settings
are stored without effect.

A change that can delete records needs confirmation or --yes.`,
		Example: "  malachi topic override orders retention_max_age=7d compaction=inherit",
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) < 2 {
				return exit.Usage("want a topic and at least one NAME=VALUE")
			}
			return nil
		},
		ValidArgsFunction: session.CompleteTopic,
	}
	review := addReview(cmd, std)
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		req := &v1.UpdateTopicRequest{Name: args[0], Overrides: parseOverrides(args[1:])}
		previewed, err := review.previewTopic(req)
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
		req.Previewed = review.previewed
		// An ACL does not allow a confirmation, so it is sent only if the change would wait for
		// one.
		reductions := previewed.GetReductions().GetTopics()
		if confirmed && slices.ContainsFunc(reductions, (*v1.Reduction).GetHeldUntilConfirmed) {
			now, err := session.CallAdmin(cmd, "describe topic", api.DescribeTopic,
				&v1.DescribeTopicRequest{Name: args[0], Page: &v1.PageRequest{PageSize: 1}})
			if err != nil {
				return err
			}
			// A confirmation ends every hold of the topic, also that of an earlier change.
			req.ConfirmDeletion = !now.GetTopic().GetHeldUntilConfirmed() && !now.GetTopic().GetDeletionProtection()
		}
		resp, err := session.CallAdmin(cmd, "override policy", api.UpdateTopic, req)
		if err != nil {
			return err
		}
		reportTopicChange(std, resp)
		return terminal.Show(std.Out, out.Value, resp, func(row func(...any)) {
			topicTable(resp.GetTopic())(row)
			addOverrideRows(resp.GetTopic(), row)
		})
	}
	return cmd
}

// parseOverrides splits NAME=VALUE pairs. It validates neither part.
func parseOverrides(pairs []string) map[string]string {
	all := map[string]string{}
	for _, pair := range pairs {
		name, value, _ := strings.Cut(pair, "=")
		all[name] = value
	}
	return all
}

// addOverrideRows lists the overrides of a topic, if it has any.
func addOverrideRows(t *v1.Topic, row func(...any)) {
	for i, name := range slices.Sorted(maps.Keys(t.GetOverrides())) {
		if i == 0 {
			row()
			row("POLICY OVERRIDE", "VALUE")
		}
		row(name, t.GetOverrides()[name])
	}
}

// addValidationRows names the subjects that a topic's policy and overrides require. A caller that
// may not see the policy gets only those of the overrides.
func addValidationRows(ctx context.Context, s *session.Session, t *v1.Topic, row func(...any)) {
	resp, _ := session.Call(ctx, s, "describe policy", s.Admin().DescribePolicy,
		&v1.DescribePolicyRequest{Name: t.GetPolicy()})
	policy := resp.GetPolicy().GetEffective()
	var parts []string
	add := func(part, name string, inherited bool) {
		if own := t.GetOverrides()[name]; own == "true" || (own == "" && inherited) {
			parts = append(parts, fmt.Sprintf("%ss with the subject %s-%[1]s", part, t.GetName()))
		}
	}
	add("key", override.NameValidateKeys, policy.GetValidateKeys())
	add("value", override.NameValidateValues, policy.GetValidateValues())
	if len(parts) > 0 {
		row("Validates: " + strings.Join(parts, ", and "))
	}
}
