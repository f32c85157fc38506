package admin

import (
	"errors"
	"fmt"
	"slices"

	"connectrpc.com/connect/v2"
	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/settings"
	"github.com/malachilog/malachi/storage"
)

var errNoPreview = fmt.Errorf("--dry-run needs a broker of version 0.7.0 or later: upgrade the cluster: %w",
	storage.ErrConflict)

// preview is the broker's assessment of a change.
type preview interface {
	proto.Message
	GetRisks() []*v1.Risk
	GetReductions() *v1.Reductions
	GetWarnings() []string
}

// review shows the risks of a command's change, and asks for consent.
type review struct {
	cmd         *cobra.Command
	std         terminal.Streams
	yes, dryRun bool
	// isUnconfirmed means that the preview left out what --yes would delete.
	isUnconfirmed bool
}

// addReview adds --yes and --dry-run to a command.
func addReview(cmd *cobra.Command, std terminal.Streams) *review {
	r := &review{cmd: cmd, std: std}
	cmd.Flags().BoolVarP(&r.yes, "yes", "y", false, "skip the confirmation")
	cmd.Flags().BoolVar(&r.dryRun, "dry-run", false, "show the risks, and change nothing")
	return r
}

// canConfirm reports whether the change is confirmed if it is made at all.
func (r *review) canConfirm() bool { return r.yes || terminal.Is(r.std.In) }

// previewPolicy also adds the settings that the broker suggests to req.
func (r *review) previewPolicy(req *v1.PreviewPolicyRequest) (*v1.PreviewPolicyResponse, error) {
	req.ConfirmDeletion, req.OnlyReductions = r.canConfirm(), !r.dryRun
	r.isUnconfirmed = !req.GetConfirmDeletion()
	resp, err := r.assessPolicy(req)
	if err != nil {
		return nil, err
	}
	if proto.Size(resp.GetSuggestedSettings()) == 0 {
		return resp, nil
	}
	for _, f := range settings.All {
		if f.IsSet(resp.GetSuggestedSettings()) {
			terminal.Say(r.std.Err, "malachi: adding --%s %s for all topics of the policy, so that the last record of "+
				"each key stays; pass a value or inherit to let it expire",
				flagName(f.Name), f.Text(resp.GetSuggestedSettings()))
		}
	}
	proto.Merge(req.Settings, resp.GetSuggestedSettings())
	return r.assessPolicy(req)
}

func (r *review) assessPolicy(req *v1.PreviewPolicyRequest) (*v1.PreviewPolicyResponse, error) {
	resp, err := session.CallAdmin(r.cmd, "preview the change", api.PreviewPolicy, req)
	switch {
	case err != nil || resp.GetRisksAssessed():
		return resp, err
	case r.dryRun:
		return nil, errNoPreview
	}
	return resp, oldBroker{r.cmd}.assessPolicy(req, resp)
}

// previewTopic can rewrite the overrides of req for an older broker.
func (r *review) previewTopic(req *v1.UpdateTopicRequest) (*v1.PreviewTopicResponse, error) {
	r.isUnconfirmed = req.Policy != nil && !req.GetConfirmDeletion()
	resp, err := session.CallAdmin(r.cmd, "preview the change", api.PreviewTopic, &v1.PreviewTopicRequest{Update: req})
	switch {
	case !isUnimplemented(err):
		return resp, err
	case r.dryRun:
		return nil, errNoPreview
	}
	return oldBroker{r.cmd}.assessTopic(req, r.canConfirm())
}

func isUnimplemented(err error) bool {
	e, ok := errors.AsType[*client.Error](err)
	return ok && e.Code == connect.CodeUnimplemented
}

// show prints a preview as the result of a dry run.
func (r *review) show(format string, p preview) error {
	if format == "table" {
		reportReductions(r.std, p.GetReductions(), "would keep")
		reportWarnings(r.std, p.GetWarnings())
	}
	return terminal.Show(r.std.Out, format, p, func(row func(...any)) {
		row("RISK", "DESCRIPTION")
		for _, risk := range p.GetRisks() {
			row(risk.GetKind().String(), risk.GetText())
		}
		switch {
		case len(p.GetRisks()) > 0:
		case r.isUnconfirmed:
			row("none", "unless it is confirmed, the change loses and reorders no records; to preview a confirmed "+
				"change, add --yes to --dry-run")
		default:
			row("none", "the change loses and reorders no records")
		}
	})
}

// confirm prints the risks, and fails without the consent that they need. A terminal also asks if
// topics would keep less. It reports whether the user has confirmed, by the answer or by --yes.
func (r *review) confirm(p preview) (bool, error) {
	asks := !r.yes && r.canConfirm() && p.GetReductions().GetCount() > 0
	if asks {
		reportReductions(r.std, p.GetReductions(), "would keep")
	}
	reportRisks(r.std, p.GetRisks())
	if !asks && !slices.ContainsFunc(p.GetRisks(), (*v1.Risk).GetNeedsConsent) {
		return r.yes, nil
	}
	return true, flags.Confirm(r.cmd.Context(), r.std, r.yes, "Apply the change? Its effects cannot be undone.")
}

func reportRisks(std terminal.Streams, risks []*v1.Risk) {
	for _, risk := range risks {
		terminal.Say(std.Err, "malachi: risk: %s", risk.GetText())
	}
}
