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
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/override"
)

func newTopicOverride(std terminal.Streams) *cobra.Command {
	cmd := &cobra.Command{
		Use: "override TOPIC NAME=VALUE...", Short: "Override the policy's retention or compaction for one topic",
		Long: `Override the policy's retention or compaction for one topic, as Kafka's admin
clients do. The names are cleanup.policy, retention.ms, retention.bytes,
min.compaction.lag.ms and message.timestamp.type. If true,
confluent.key.schema.validation and confluent.value.schema.validation refuse the
records that fit no schema of the subject TOPIC-key or TOPIC-value.
key.index=true turns on the key index. transaction.changelog=true makes Kafka's
end offsets wait for transactions. max.message.bytes sets the size limit of
records and Kafka batches. max.compaction.lag.ms, compression.type and the
limits on timestamps apply too. Kafka's other topic settings are stored without
effect. The value inherit removes an override.

A change that can delete records needs confirmation or --yes.`,
		Example: "  malachi topic override orders retention.ms=86400000 cleanup.policy=inherit",
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) < 2 {
				return exit.Usage("want a topic and at least one NAME=VALUE")
			}
			return nil
		},
		ValidArgsFunction: session.CompleteTopic,
	}
	yes := cmd.Flags().BoolP("yes", "y", false, "skip the confirmation")
	out := flags.MessageOutput(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		req := &v1.UpdateTopicRequest{Name: args[0], Overrides: parseOverrides(args[1:])}
		if _, err := (override.Set{}).With(req.Overrides); err != nil {
			return err
		}
		if err := flags.Confirm(cmd.Context(), std, *yes || !canDelete(req.Overrides),
			"Change which records topic "+args[0]+" keeps? Deleted records cannot be recovered."); err != nil {
			return err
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

// canDelete reports whether any of the overrides decides which records a topic keeps.
func canDelete(overrides map[string]string) bool {
	return slices.ContainsFunc(
		[]string{override.NameCleanup, override.NameMillis, override.NameBytes, override.NameCompactionLag},
		func(name string) bool { return overrides[name] != "" })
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

// checkOverrides reports a broker that has ignored the overrides of a new topic.
func checkOverrides(t *v1.Topic, wanted map[string]string) error {
	for _, value := range wanted {
		if value != override.Inherit && len(t.GetOverrides()) == 0 {
			return fmt.Errorf("the topic has no overrides, because the broker is too old: upgrade the cluster, and "+
				"run `malachi topic override %s`: %w", t.GetName(), storage.ErrConflict)
		}
	}
	return nil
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
