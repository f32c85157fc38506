package admin

import (
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// preview is the broker's assessment of a change.
type preview interface {
	proto.Message
	GetRisks() []*v1.Risk
	GetReductions() *v1.Reductions
	GetWarnings() []string
	GetDigest() string
}

// review shows the risks of a command's change, and asks for consent.
type review struct {
	cmd         *cobra.Command
	std         terminal.Streams
	yes, dryRun bool
	// isUnconfirmed means that the preview left out what --yes would delete.
	isUnconfirmed bool
	// previewed is set by confirm. It makes the broker refuse the change if that would delete more
	// than a terminal has shown.
	previewed string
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

func (r *review) previewPolicy(req *v1.PreviewPolicyRequest) (*v1.PreviewPolicyResponse, error) {
	req.ConfirmDeletion, req.OnlyReductions = r.canConfirm(), !r.dryRun
	r.isUnconfirmed = !req.GetConfirmDeletion()
	return session.CallAdmin(r.cmd, "preview the change", api.PreviewPolicy, req)
}

func (r *review) previewTopic(req *v1.UpdateTopicRequest) (*v1.PreviewTopicResponse, error) {
	r.isUnconfirmed = req.Policy != nil && !req.GetConfirmDeletion()
	return session.CallAdmin(r.cmd, "preview the change", api.PreviewTopic, &v1.PreviewTopicRequest{Update: req})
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
	if !r.yes && r.canConfirm() {
		r.previewed = p.GetDigest()
	}
	// The broker itself asks for the risks that have a word for --accept.
	risks := slices.DeleteFunc(slices.Clone(p.GetRisks()), func(risk *v1.Risk) bool { return risk.GetAccept() != "" })
	reportRisks(r.std, risks)
	if !asks && !slices.ContainsFunc(risks, (*v1.Risk).GetNeedsConsent) {
		return r.yes, nil
	}
	return true, flags.Confirm(r.cmd.Context(), r.std, r.yes, "Apply the change? Its effects cannot be undone.")
}

func reportRisks(std terminal.Streams, risks []*v1.Risk) {
	for _, risk := range risks {
		terminal.Say(std.Err, "malachi: risk: %s", risk.GetText())
	}
}
