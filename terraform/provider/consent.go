package provider

import (
	"context"
	"fmt"
	"slices"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/consent"
)

// validateRisk checks an element of the attribute accept. It refuses "all", because a configuration
// would then accept the risks of future versions too.
func validateRisk(word string) error {
	words := []string{consent.MovedKeys, consent.ChangedOffsets, consent.UnreadErasures}
	if !slices.Contains(words, word) {
		return fmt.Errorf("cannot accept %.40q: want one of %s", word, strings.Join(words, ", "))
	}
	return nil
}

// listAccepted omits the words that are unknown until the apply, so a plan does not rely on them.
func (m topicModel) listAccepted() (words []string) {
	for _, element := range m.Accept.Elements() {
		if !element.IsUnknown() && !element.IsNull() {
			words = append(words, attributeText(element))
		}
	}
	return words
}

// checkAccepted fails a plan whose apply the broker would refuse for a lack of consent.
func (c *cluster) checkAccepted(
	ctx context.Context, update *v1.UpdateTopicRequest, preview *v1.PreviewTopicResponse,
) error {
	// An older broker ends a hold with the protection, and names some risks without their words.
	unprotects := update.DeletionProtection != nil && !update.GetDeletionProtection()
	reliesOnCheck := unprotects && preview.GetReductions().GetCount() > 0
	for _, risk := range preview.GetRisks() {
		if word := risk.GetAccept(); word != "" && !consent.Allows(update.GetAccept(), word) {
			return fmt.Errorf("%s. To proceed anyway, apply accept = [%q] in the topic", risk.GetText(), word)
		}
		if risk.GetKind() == v1.Risk_MOVES_KEYS || risk.GetKind() == v1.Risk_INVALIDATES_OFFSETS {
			reliesOnCheck = true
		}
	}
	if !reliesOnCheck {
		return nil
	}
	_, err := callWithRetry(ctx, c, callTimeout, "update topic",
		func(ctx context.Context) (struct{}, error) { return struct{}{}, c.CheckConsent(ctx) })
	return err
}

// checkDeletion is checkAccepted for the deletion of a topic, which uses the state's consent.
func (c *cluster) checkDeletion(ctx context.Context, now topicModel) error {
	update := &v1.UpdateTopicRequest{Name: now.Name.ValueString(), Accept: now.listAccepted()}
	call := &v1.PreviewTopicRequest{Update: update, Deletion: true}
	preview, err := callWithRetry(ctx, c, callTimeout, "preview the deletion",
		func(ctx context.Context) (*v1.PreviewTopicResponse, error) { return c.Admin().PreviewTopic(ctx, call) })
	if err != nil {
		return nil //nolint:nilerr // the apply is checked anyway, and a broker of 0.8.0 has no such preview
	}
	return c.checkAccepted(ctx, update, preview)
}
