package admin

import (
	"slices"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/settings"
)

// A policy inherits the retention of "default", which the user has not typed and may not know. The
// functions of this file keep that retention from deleting records by surprise.

func listRetentionSettings() (out []settings.Setting) {
	for _, f := range settings.All {
		if f.Name == "retention_max_age" || f.Name == "retention_max_bytes" {
			out = append(out, f)
		}
	}
	return out
}

// refuseInheritedLoss fails if binding a topic would delete records at once, by a retention that
// the policy does not set itself.
func refuseInheritedLoss(cmd *cobra.Command, topic string, p *v1.Policy) error {
	inherited := slices.DeleteFunc(listRetentionSettings(), func(f settings.Setting) bool {
		return f.IsSet(p.GetSettings()) || f.Text(p.GetEffective()) == "off"
	})
	if len(inherited) == 0 {
		return nil
	}
	described, err := session.CallAdmin(cmd, "describe topic", api.DescribeTopic,
		&v1.DescribeTopicRequest{Name: topic, Page: &v1.PageRequest{PageSize: 1}})
	if err != nil {
		return err
	}
	current, err := describePolicy(cmd, described.GetTopic().GetPolicy()) // it can be deleted
	if err == nil && !slices.ContainsFunc(inherited, func(f settings.Setting) bool {
		return f.Text(current.GetPolicy().GetEffective()) != f.Text(p.GetEffective())
	}) {
		return nil // the topic has these limits already
	}
	resp, err := session.CallAdmin(cmd, "preview the change", api.PreviewPolicy,
		&v1.PreviewPolicyRequest{Name: p.GetName(), Topic: topic, OnlyReductions: true})
	if err != nil {
		return err
	}
	for _, r := range resp.GetReductions().GetTopics() {
		if r.GetHoldEndTime() == nil {
			return exit.Usage("topic %s keeps %s, but would keep only %s, because policy %s inherits the retention of "+
				"default: give that policy a retention of its own, or pass --yes to delete the other records",
				topic, r.GetBefore(), r.GetAfter(), p.GetName())
		}
	}
	return nil
}

// keepLastRecords turns off each retention that a policy would only inherit, if the command turns
// its compaction on. stored is nil for a new policy.
func keepLastRecords(std terminal.Streams, stored *v1.Policy, set *v1.PolicySettings, unset []string) error {
	if !set.GetCompaction() || stored.GetEffective().GetCompaction() || stored.GetName() == "default" {
		return nil
	}
	for _, f := range listRetentionSettings() {
		if f.IsSet(set) || stored.GetOrigins()[f.Name] == "policy" || slices.Contains(unset, f.Name) {
			continue
		}
		if err := f.Parse(set, "off"); err != nil {
			return err
		}
		terminal.Say(std.Err, "malachi: adding --%s off for all topics of the policy, so that the last record of "+
			"each key stays; pass a value or inherit to let it expire", flagName(f.Name))
	}
	return nil
}
