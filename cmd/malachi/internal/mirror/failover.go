package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/storage"
)

// failOver promotes without the source.
func (p *promoter) failOver(ctx context.Context) error {
	err := p.showGroupsAtRisk(ctx)
	if p.isDryRun || (err != nil && p.rewinds) {
		return err
	}
	p.log.warn(ctx, "the groups at risk are unknown", err) // that must not prevent a failover
	pending := listNames(p.listPending())
	question := fmt.Sprintf("Promote %s, and lose the records that were not copied?", strings.Join(pending, ", "))
	if len(pending) == 0 {
		question = "Rewind the groups?"
	}
	if err := flags.Confirm(ctx, p.std, p.yes || (len(pending) == 0 && !p.rewinds), question); err != nil {
		return err
	}
	if _, err := p.promote(ctx); err != nil || !p.rewinds {
		return err
	}
	results, err := p.rewindGroups(ctx, false)
	for i, m := range p.mirrors {
		for _, g := range results[i].GetGroups() {
			subject := fmt.Sprintf("group %s in topic %s", g.GetGroup(), m.GetTopic())
			if g.GetError() == nil {
				terminal.Say(p.std.Out, "rewound %s %s", subject, describeRewind(g))
			} else {
				err = errors.Join(err, fmt.Errorf("%s: %s", subject, g.GetError().GetMessage()))
			}
		}
	}
	if err != nil {
		return fmt.Errorf("promoted, but not all groups are rewound: repeat the command: %w: %w", err, exit.ErrPartly)
	}
	return nil
}

// rewindGroups returns the result of each mirror, or nil for one that has failed.
func (p *promoter) rewindGroups(ctx context.Context, isDryRun bool) ([]*v1.RewindMirrorGroupsResponse, error) {
	results := make([]*v1.RewindMirrorGroupsResponse, len(p.mirrors))
	errs := make([]error, len(p.mirrors))
	each.Run(len(p.mirrors), concurrency, func(i int) {
		m := p.mirrors[i]
		results[i], errs[i] = session.Call(ctx, p.here, "rewind groups", p.here.Mirrors().RewindMirrorGroups,
			&v1.RewindMirrorGroupsRequest{Topic: m.GetTopic(), Uid: m.GetUid(), DryRun: isDryRun})
	})
	return results, cmp.Or(errs...)
}

// showGroupsAtRisk names the groups that are past their checkpoints.
func (p *promoter) showGroupsAtRisk(ctx context.Context) error {
	results, err := p.rewindGroups(ctx, true)
	if err != nil {
		return err
	}
	atRisk := 0
	for i, m := range p.mirrors {
		canRewind := results[i].GetCanRewind()
		if p.rewinds && !canRewind {
			return refuse("--rewind-groups needs the checkpoints of feature level %d: promote without it, and use "+
				"`malachi group reset`", storage.LevelMirrorCheckpoints)
		}
		for _, g := range results[i].GetGroups() {
			remedy := "move it back with `malachi group reset`"
			if canRewind {
				remedy = "--rewind-groups moves it back " + describeRewind(g)
			}
			terminal.Say(p.std.Err, "malachi: topic %s: group %s may skip input whose output was not copied: %s",
				m.GetTopic(), g.GetGroup(), remedy)
			atRisk++
		}
	}
	if atRisk == 0 {
		terminal.Say(p.std.Err, "malachi: no copied group is past its checkpoint")
	}
	return nil
}

func describeRewind(g *v1.RewoundGroup) string {
	text := "by " + terminal.Count(g.GetOffsets(), "offset")
	if g.GetLacksCheckpoint() {
		text += ", to the log start where it has no checkpoint"
	}
	return text
}
