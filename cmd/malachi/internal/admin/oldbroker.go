package admin

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/settings"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// oldBroker assesses changes for a broker before 0.7.0, which reports no risks. It finds exactly
// the risks that the CLI of that version asked about, so that a script behaves alike with both. Any
// other change is sent unconfirmed, and the broker's holds apply.
type oldBroker struct{ cmd *cobra.Command }

func askAbout(kind v1.Risk_Kind, format string, args ...any) *v1.Risk {
	return &v1.Risk{Kind: kind, NeedsConsent: true, Text: fmt.Sprintf(format, args...)}
}

// listDeletionRisks returns the risks of giving some topics these settings.
func listDeletionRisks(s *v1.PolicySettings, subject string) (risks []*v1.Risk) {
	if s.GetCompaction() {
		risks = append(risks, askAbout(v1.Risk_STARTS_COMPACTION,
			"compaction deletes all but the last record of each key in %s", subject))
	}
	age, bytes := s.GetRetentionMaxAge(), s.GetRetentionMaxBytes()
	hasZeroAge := age.GetMax() != nil && age.GetMax().AsDuration() == 0
	if hasZeroAge || (bytes.GetBound() != nil && !bytes.GetOff() && bytes.GetMax() == 0) {
		risks = append(risks, askAbout(v1.Risk_KEEPS_NOTHING,
			"a retention of 0 deletes all records of %s as soon as their segments are sealed; off keeps them", subject))
	}
	return risks
}

func isRetention(f settings.Setting) bool {
	return f.Name == "retention_max_age" || f.Name == "retention_max_bytes"
}

// assessPolicy adds the risks and the suggested settings to the broker's preview.
func (b oldBroker) assessPolicy(req *v1.PreviewPolicyRequest, resp *v1.PreviewPolicyResponse) error {
	changed, stored := proto.CloneOf(req.GetSettings()), &v1.Policy{}
	if req.GetCreate() {
		changed.RetentionMaxAge, changed.RetentionMaxBytes = nil, nil // it has no topics yet
	} else if changed.GetCompaction() || len(req.GetUnset()) > 0 {
		found, err := describePolicy(b.cmd, req.GetName())
		if err != nil {
			return err
		}
		stored = found.GetPolicy()
		if err := b.addInherited(changed, stored.GetName(), req.GetUnset()); err != nil {
			return err
		}
	}
	if stored.GetEffective().GetCompaction() {
		changed.Compaction = nil
	}
	resp.Risks = listDeletionRisks(changed, "the topics of policy "+req.GetName())
	if !changed.GetCompaction() || !req.GetSettings().GetCompaction() || stored.GetName() == "default" {
		return nil
	}
	resp.SuggestedSettings = &v1.PolicySettings{}
	for _, f := range settings.All {
		isNamed := f.IsSet(req.GetSettings()) || f.IsSet(stored.GetSettings()) ||
			slices.Contains(req.GetUnset(), f.Name)
		if isRetention(f) && !isNamed {
			if err := f.Parse(resp.SuggestedSettings, "off"); err != nil {
				return err
			}
		}
	}
	return nil
}

// addInherited adds the values of "default" for the settings that an update of a policy unsets.
func (b oldBroker) addInherited(changed *v1.PolicySettings, policy string, unset []string) error {
	if len(unset) == 0 || policy == "default" {
		return nil
	}
	base, err := describePolicy(b.cmd, "default")
	inherited := base.GetPolicy().GetEffective()
	for _, f := range settings.All {
		if slices.Contains(unset, f.Name) && f.IsSet(inherited) {
			changed.ProtoReflect().Set(f.Field(), inherited.ProtoReflect().Get(f.Field()))
		}
	}
	return err
}

// assessTopic stands in for PreviewTopic. It also gives the overrides of req the names that the
// broker knows.
func (b oldBroker) assessTopic(req *v1.UpdateTopicRequest, canConfirm bool) (*v1.PreviewTopicResponse, error) {
	switch {
	case req.Policy != nil:
		return b.assessBinding(req)
	case len(req.GetOverrides()) > 0:
		return assessOverrides(req)
	}
	found, err := session.CallAdmin(b.cmd, "describe topic", api.DescribeTopic,
		&v1.DescribeTopicRequest{Name: req.GetName()})
	if err != nil {
		return nil, err
	}
	out, t := &v1.PreviewTopicResponse{}, found.GetTopic()
	if req.DeletionProtection != nil && !req.GetDeletionProtection() && t.GetHoldEndTime() != nil && canConfirm {
		out.Risks = append(out.Risks, askAbout(v1.Risk_KEEPS_LESS,
			"without protection, the hold of topic %s ends, and it keeps only %s", t.GetName(), t.GetKeeps()))
	}
	switch n := req.GetKafkaPartitions(); {
	case req.KafkaPartitions != nil && n == 0:
		out.Risks = append(out.Risks, askAbout(v1.Risk_INVALIDATES_OFFSETS,
			"topic %s would become elastic: its Kafka consumers will fail, and lose their offsets", t.GetName()))
	case n > max(t.GetKafkaPartitions(), 1) && hasCompactedRecords(found):
		out.Risks = append(out.Risks, askAbout(v1.Risk_MOVES_COMPACTED_KEYS,
			"topic %s is compacted, so a Kafka consumer could end with an old value of a key that moves: "+
				"copy it to a new topic with %d partitions", t.GetName(), n))
	}
	return out, nil
}

func hasCompactedRecords(d *v1.DescribeTopicResponse) bool {
	hasRecords := func(r *v1.Range) bool { return max(r.GetSealedEnd(), r.GetCommittedEnd()) > r.GetStart() }
	t := d.GetTopic()
	isCompacted := t.GetCompacted() || strings.Contains(t.GetOverrides()[override.NameCleanup], "compact")
	return isCompacted && slices.ContainsFunc(d.GetRanges(), hasRecords)
}

func assessOverrides(req *v1.UpdateTopicRequest) (_ *v1.PreviewTopicResponse, err error) {
	out := &v1.PreviewTopicResponse{}
	if req.Overrides, err = override.Normalize(req.GetOverrides()); err != nil {
		return nil, err
	}
	deleting := []string{override.NameCleanup, override.NameMillis, override.NameBytes, override.NameCompactionLag}
	for _, name := range deleting {
		if req.GetOverrides()[name] != "" {
			out.Risks = append(out.Risks, askAbout(v1.Risk_KEEPS_LESS,
				"%s changes which records topic %s keeps", name, req.GetName()))
		}
	}
	return out, nil
}

func (b oldBroker) assessBinding(req *v1.UpdateTopicRequest) (*v1.PreviewTopicResponse, error) {
	target, err := describePolicy(b.cmd, req.GetPolicy())
	if err != nil {
		return nil, err
	}
	previewed, err := session.CallAdmin(b.cmd, "preview the change", api.PreviewPolicy, &v1.PreviewPolicyRequest{
		Name: req.GetPolicy(), Topic: req.GetName(), ConfirmDeletion: req.GetConfirmDeletion(), OnlyReductions: true,
	})
	if err != nil {
		return nil, err
	}
	p := target.GetPolicy()
	out := &v1.PreviewTopicResponse{
		Reductions: previewed.GetReductions(), Risks: listDeletionRisks(p.GetEffective(), "topic "+req.GetName()),
	}
	for _, r := range previewed.GetReductions().GetTopics() {
		if r.GetHoldEndTime() == nil && b.inheritsOtherRetention(req.GetName(), p) {
			const text = "topic %s would keep %s, instead of %s, because policy %s inherits the retention of default"
			risk := askAbout(v1.Risk_KEEPS_LESS, text, req.GetName(), r.GetAfter(), r.GetBefore(), p.GetName())
			out.Risks = append(out.Risks, risk)
		}
	}
	return out, nil
}

// inheritsOtherRetention reports whether p inherits a limit that the topic's present policy does
// not have. That is also the result if the present policy cannot be read.
func (b oldBroker) inheritsOtherRetention(topic string, p *v1.Policy) bool {
	found, _ := session.CallAdmin(b.cmd, "describe topic", api.DescribeTopic,
		&v1.DescribeTopicRequest{Name: topic, Page: &v1.PageRequest{PageSize: 1}})
	present, err := describePolicy(b.cmd, cmp.Or(found.GetTopic().GetPolicy(), "default"))
	return slices.ContainsFunc(settings.All, func(f settings.Setting) bool {
		if !isRetention(f) || f.IsSet(p.GetSettings()) || f.Text(p.GetEffective()) == "off" {
			return false
		}
		return found == nil || err != nil || f.Text(present.GetPolicy().GetEffective()) != f.Text(p.GetEffective())
	})
}
