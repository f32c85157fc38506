package gate

import (
	"context"
	"slices"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
)

// noteCaller tells the request's outcome who has called, and the first topic of some needs. The
// caller holds mu, or has not shared the pass yet.
func (p *pass) noteCaller(ctx context.Context, needs ...access.Need) {
	facts := admission.Refusal{User: p.caller.Name(), IsWrite: p.rule.flow == writes}
	if i := slices.IndexFunc(needs, namesTopic); i >= 0 {
		facts.Topic = needs[i].Name
	}
	admission.OutcomeOf(ctx).Note(facts)
}

func namesTopic(n access.Need) bool {
	return n.Name != "" && !slices.ContainsFunc(n.Actions, access.Action.HasFreeNames)
}
