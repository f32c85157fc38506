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
)

// rewindMode says which groups a failover moves back.
type rewindMode int

const (
	// rewindKnown is the default. It moves groups only to their checkpoints, and never prevents the
	// failover.
	rewindKnown rewindMode = iota
	// rewindAll also moves the partitions without a checkpoint, to their log starts.
	rewindAll
	rewindNone
)

// failOver promotes without the source.
func (p *promoter) failOver(ctx context.Context) error {
	isRequired := p.rewind == rewindAll
	err := p.showGroupsAtRisk(ctx)
	if p.isDryRun || (err != nil && isRequired) {
		return err
	}
	p.log.warn(ctx, "the groups at risk are unknown", err) // that must not prevent a failover
	pending := listNames(p.listPending())
	question := fmt.Sprintf("Promote %s, and lose the records that were not copied?", strings.Join(pending, ", "))
	if len(pending) == 0 {
		question = "Rewind the groups?"
	}
	if err := flags.Confirm(ctx, p.std, p.yes || (len(pending) == 0 && !isRequired), question); err != nil {
		return err
	}
	// After a partial promotion, the repeated command rewinds the groups of all topics.
	if _, err := p.promote(ctx); err != nil || p.rewind == rewindNone {
		return err
	}
	if err := p.rewindAndReport(ctx); err != nil {
		return fmt.Errorf("promoted, but not all groups are rewound, so they may skip input: repeat the command "+
			"before consumers start: %w: %w", err, exit.ErrPartly)
	}
	return nil
}

func (p *promoter) rewindAndReport(ctx context.Context) error {
	results, err := p.rewindGroups(ctx, false)
	for i, m := range p.mirrors {
		for _, g := range results[i].GetGroups() {
			subject := fmt.Sprintf("group %s in topic %s", g.GetGroup(), m.GetTopic())
			if g.GetError() != nil {
				err = errors.Join(err, fmt.Errorf("%s: %s", subject, g.GetError().GetMessage()))
			} else if g.GetOffsets() > 0 {
				terminal.Say(p.std.Out, "rewound %s %s", subject, describeRewind(g, results[i]))
			}
		}
	}
	return err
}

// rewindGroups returns the result of each mirror, or nil for one that has failed.
func (p *promoter) rewindGroups(ctx context.Context, isDryRun bool) ([]*v1.RewindMirrorGroupsResponse, error) {
	results := make([]*v1.RewindMirrorGroupsResponse, len(p.mirrors))
	errs := make([]error, len(p.mirrors))
	each.Run(len(p.mirrors), concurrency, func(i int) {
		m := p.mirrors[i]
		results[i], errs[i] = session.Call(ctx, p.here, "rewind groups", p.here.Mirrors().RewindMirrorGroups,
			&v1.RewindMirrorGroupsRequest{
				Topic: m.GetTopic(), Uid: m.GetUid(), DryRun: isDryRun, OnlyToCheckpoints: p.rewind == rewindKnown,
			})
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
		for _, g := range results[i].GetGroups() {
			terminal.Say(p.std.Err, "malachi: topic %s: group %s may skip input whose output was not copied: %s",
				m.GetTopic(), g.GetGroup(), p.describeRemedy(g, results[i]))
			atRisk++
		}
	}
	if atRisk == 0 {
		terminal.Say(p.std.Err, "malachi: no copied group is past its checkpoint")
	}
	return nil
}

func (p *promoter) describeRemedy(g *v1.RewoundGroup, plan *v1.RewindMirrorGroupsResponse) string {
	switch {
	case p.rewind != rewindKnown:
		return "--rewind-groups moves it back " + describeRewind(g, plan)
	case g.GetOffsets() == 0:
		return "it stays where it is for lack of a checkpoint, and --rewind-groups moves it to the log start"
	}
	return "the failover moves it back " + describeRewind(g, plan)
}

func describeRewind(g *v1.RewoundGroup, in *v1.RewindMirrorGroupsResponse) string {
	text := "by " + terminal.Count(g.GetOffsets(), "offset")
	switch {
	case g.GetLacksCheckpoint() && in.GetOnlyToCheckpoints():
		text += ", except where it has no checkpoint"
	case g.GetLacksCheckpoint():
		text += ", to the log start where it has no checkpoint"
	}
	return text
}
