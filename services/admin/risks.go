package admin

import (
	"cmp"
	"fmt"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
)

// The functions of this file decide how a change of settings can lose records. Clients only show
// the result and ask for consent, so that all of them judge a request alike (INV-N3). Scripts fail
// at a risk that needs consent, so a request that starts to need it is a breaking change.

func newRisk(kind v1.Risk_Kind, needsConsent bool, format string, args ...any) *v1.Risk {
	return &v1.Risk{Kind: kind, NeedsConsent: needsConsent, Text: fmt.Sprintf(format, args...)}
}

func riskOfCompaction(subject string) *v1.Risk {
	return newRisk(v1.Risk_STARTS_COMPACTION, true,
		"compaction deletes all but the last record of each key in %s", subject)
}

func riskOfZeroRetention(subject string, needsConsent bool) *v1.Risk {
	return newRisk(v1.Risk_KEEPS_NOTHING, needsConsent,
		"a retention of 0 deletes all records of %s as soon as their segments are sealed; off keeps them", subject)
}

func describeReduction(r root.Reduction) string {
	return fmt.Sprintf("topic %s would keep %v, instead of %v", r.Topic.Name, r.After, r.Before)
}

// isShortened reports whether a reduction lowers a retention limit.
func isShortened(r root.Reduction) bool {
	return r.Before.Retention().Above(r.After.Retention()) != retainrules.Retention{}
}

// listExpiryRisks returns a risk if a reduction lets an inherited retention delete last records.
func listExpiryRisks(st *root.State, r root.Reduction) []*v1.Risk {
	warnings := listInheritedRetention(st, r.Topic)
	startsCompaction := r.Before.Compaction == retainrules.CompactionOff
	if len(warnings) == 0 || (!isShortened(r) && !startsCompaction) {
		return nil
	}
	return []*v1.Risk{{Kind: v1.Risk_EXPIRES_LAST_RECORDS, Text: warnings[0]}}
}

// listPolicyRisks returns the risks of creating or updating a policy, at most one of each kind.
func (p *preview) listPolicyRisks() (risks []*v1.Risk) {
	was, _ := p.Before.NamedPolicy(p.req.GetName())
	will, _ := p.After.NamedPolicy(p.req.GetName())
	subject := "the topics of policy " + will.Name
	if will.Name == root.DefaultPolicy {
		subject = "all topics that inherit it"
	}
	if n := len(p.reductions); n == 1 {
		risks = append(risks, newRisk(v1.Risk_KEEPS_LESS, false, "%s", describeReduction(p.reductions[0])))
	} else if n > 1 {
		risks = append(risks, newRisk(v1.Risk_KEEPS_LESS, false, "%d topics would keep fewer records", n))
	}
	if will.Keeps().Retention().KeepsNothing() && !was.Keeps().Retention().KeepsNothing() {
		risks = append(risks, riskOfZeroRetention(subject, !p.req.GetCreate()))
	}
	onlyInherits := p.req.GetCreate() && will.Settings.Compaction == nil
	if will.Compaction && !was.Compaction && !onlyInherits {
		risks = append(risks, riskOfCompaction(subject))
	}
	for _, r := range p.reductions {
		if expiry := listExpiryRisks(p.After, r); expiry != nil {
			return append(risks, expiry...)
		}
	}
	for _, warning := range listPolicyWarnings(will) { // for the topics that it gets later
		if !slices.Contains(listPolicyWarnings(was), warning) {
			return append(risks, &v1.Risk{Kind: v1.Risk_EXPIRES_LAST_RECORDS, Text: warning})
		}
	}
	return risks
}

// listKeepingRisks returns the risks of changing a topic's binding, overrides or protection.
func listKeepingRisks(c root.Change, before, after *metadata.Topic) (risks []*v1.Risk) {
	was, _ := c.Before.PolicyOf(before)
	will, _ := c.After.PolicyOf(after)
	if r, less := c.Compare(before, after); less {
		needsConsent := overridesRetention(before, after) || bindsToHiddenLoss(c, before, r)
		risks = append(risks, newRisk(v1.Risk_KEEPS_LESS, needsConsent, "%s", describeReduction(r)))
		if r.After.Retention().KeepsNothing() && !was.Keeps().Retention().KeepsNothing() {
			risks = append(risks, riskOfZeroRetention("topic "+after.Name, true))
		}
		if will.Compaction && !was.Compaction {
			risks = append(risks, riskOfCompaction("topic "+after.Name))
		}
		risks = append(risks, listExpiryRisks(c.After, r)...)
	}
	formerLag, lag := before.Overrides.Declared.CompactionLag(), after.Overrides.Declared.CompactionLag()
	if was.Compaction && will.Compaction && lag < formerLag {
		risks = append(risks, newRisk(v1.Risk_KEEPS_LESS, true, "topic %s would keep superseded records for %s, "+
			"instead of %s", after.Name, values.DurationText(lag), values.DurationText(formerLag)))
	}
	return risks
}

// overridesRetention reports whether a change touches the overrides of retention or compaction.
func overridesRetention(before, after *metadata.Topic) bool {
	was, will := before.Overrides, after.Overrides
	return was.Cleanup != will.Cleanup || was.Millis != will.Millis || was.Bytes != will.Bytes
}

// bindsToHiddenLoss reports whether binding a topic deletes records in a way that the policy's name
// does not suggest: by a limit that it only inherits, or by a limit beside its compaction.
func bindsToHiddenLoss(c root.Change, before *metadata.Topic, r root.Reduction) bool {
	if before.Policy == r.Topic.Policy {
		return false
	}
	was, _ := c.Before.NamedPolicy(before.Policy)
	will, _ := c.After.NamedPolicy(r.Topic.Policy)
	inheritsAge := will.Settings.RetentionMaxAge == nil && will.RetentionMaxAge.On &&
		will.RetentionMaxAge != was.RetentionMaxAge
	inheritsSize := will.Settings.RetentionMaxBytes == nil && will.RetentionMaxBytes.On &&
		will.RetentionMaxBytes != was.RetentionMaxBytes
	return will.Compaction || (!r.IsHeld() && (inheritsAge || inheritsSize))
}

// withHold returns after with the hold that the control plane would store for its change, or the
// error with which it would refuse the change.
func withHold(c root.Change, how controlplane.Confirmation, before, after *metadata.Topic) (*metadata.Topic, error) {
	hold, err := how.ChooseHold(c, before, after)
	held := *after
	held.Hold = cmp.Or(hold, before.Hold)
	return &held, err
}

// storedPolicyName returns a policy's name as a topic stores it.
func storedPolicyName(name string) string {
	if name == root.DefaultPolicy {
		return ""
	}
	return name
}
