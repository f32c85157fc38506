package mirror

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/storage"
)

// refuse returns an error with the exit code of a conflict.
func refuse(format string, args ...any) error {
	return fmt.Errorf("%s: %w", fmt.Sprintf(format, args...), storage.ErrConflict)
}

// promoter promotes some mirrors together.
type promoter struct {
	*clusters
	std           terminal.Streams
	yes, isDryRun bool
	rewind        rewindMode
	mirrors       []*v1.Mirror // as they were last listed before the promotion
	// acceptedNotes has the findings that the user has confirmed.
	acceptedNotes map[string]bool
	// The source as it was last read. Bounds are by topic and partition.
	cluster *source.Cluster
	bounds  map[string][]source.Bounds
}

func newPromote(std terminal.Streams, network machine.Network) *cobra.Command {
	var f sourceFlags
	var all, isLost, rewinds bool
	p := &promoter{std: std}
	cmd := &cobra.Command{
		Use: "promote [TOPIC...]", Short: "Make mirrors ordinary topics",
		Long: `Make mirrors ordinary topics that accept writes. This cannot be undone.

Stop the source's producers, and leave the copier running. With --from, the
command waits until all named mirrors are complete and their sources have not
grown for five seconds. It asks before it leaves out settings, timestamps, group
offsets, schemas or a topic in --topics, and if the source hides its groups or
transactions. Name the topics of a transaction together.

--dry-run lists the obstacles, and exits with 8 if it finds one. It also works
after the promotion. It cannot see consumers that commit no offsets.

Exit code 7 means that a source has grown afterwards, or that a step has failed.
After a failure or an interrupt, repeat the command before producers start here.

With --source-lost, records that were not copied are lost, and new records get
far higher offsets. The command prints where the copy of each partition ends.
It moves groups back to their checkpoints, so that they repeat work instead of
skipping it, and names those that have none. A topic that was already promoted
with --from keeps its offsets. The command names such a topic, and exits with 5
if there is no other.`,
		Example: "  malachi mirror promote orders --from kafka.properties\n" +
			"  malachi mirror promote --all --source-lost",
		ValidArgsFunction: session.CompleteTopic,
		RunE: func(cmd *cobra.Command, names []string) error {
			switch {
			case (all || f.topics != "") == (len(names) > 0):
				return exit.Usage("either name the topics, or pass --all or --topics")
			case isLost == (f.from != ""):
				return exit.Usage("pass either --from FILE, or --source-lost if the source cannot be reached any more")
			case rewinds && !isLost:
				return exit.Usage("--rewind-groups needs --source-lost: a planned promotion loses no output")
			}
			if rewinds {
				p.rewind = rewindAll
			} else if cmd.Flags().Changed("rewind-groups") {
				p.rewind = rewindNone
			}
			c, err := f.open(cmd, network, names...)
			if err != nil {
				return err
			}
			defer c.close()
			p.clusters = c
			return p.run(cmd.Context(), names)
		},
	}
	f.addAssessed(cmd)
	cmd.Flags().BoolVar(&all, "all", false, "promote all mirrors; with --from, all those of that cluster")
	cmd.Flags().BoolVar(&isLost, "source-lost", false, "promote without checking the source")
	cmd.Flags().BoolVar(&rewinds, "rewind-groups", false,
		"with --source-lost, also restart the groups that have no checkpoint; =false moves no group")
	cmd.Flags().BoolVar(&p.isDryRun, "dry-run", false, "list the obstacles or the groups at risk, and change nothing")
	cmd.Flags().BoolVarP(&p.yes, "yes", "y", false, "do not ask for confirmation")
	return cmd
}

func (p *promoter) run(ctx context.Context, names []string) error {
	if err := p.selectMirrors(ctx, names); err != nil {
		return err
	}
	if p.source == nil {
		return p.failOver(ctx)
	}
	p.mayRetry.Store(true)
	if p.isDryRun {
		obstacles, err := p.rehearse(ctx, p.std.Out)
		if obstacles > 0 {
			return fmt.Errorf("found %s: %w", terminal.Count(obstacles, "obstacle"), exit.ErrCheck)
		}
		return err
	}
	if err := p.prepare(ctx); err != nil {
		return fmt.Errorf("nothing was promoted: %w", err)
	}
	ends, err := p.promote(ctx)
	if err != nil {
		return err
	}
	err = p.finish(ctx, ends, true)
	if errors.Is(err, errOmitted) {
		// A list omits the groups of a coordinator that is down. That coordinator has responded
		// since, so the next list should have them.
		err = p.finish(ctx, ends, false)
	}
	if len(p.listPending()) > 0 {
		p.log.tellOnce("the retention time of a copied record counts from its copy, so it can outlast the source's")
	}
	return err
}

// finish checks the source's ends after the promotion, and copies the groups a last time.
func (p *promoter) finish(ctx context.Context, ends copiedEnds, failsIfOmitted bool) error {
	// The commits are read before the source's ends. If those have not moved, no commit can be of a
	// record that was not copied.
	commits, groupsErr := p.readLastCommits(ctx)
	complete, endsErr := p.checkEnds(ctx, ends)
	if groupsErr == nil { // otherwise the unread groups would count as hidden
		groupsErr = p.copyGroupsAgain(ctx, complete, ends, commits, failsIfOmitted)
	}
	if groupsErr != nil {
		groupsErr = fmt.Errorf("promoted, but the last group offsets are not copied: repeat the command: %w: %w",
			groupsErr, exit.ErrPartly)
	}
	return errors.Join(endsErr, groupsErr)
}

// readLastCommits describes the source first, which a repeated promotion has not done yet.
func (p *promoter) readLastCommits(ctx context.Context) (source.Commits, error) {
	names := listNames(p.mirrors)
	if _, err := p.describeSource(ctx, names, promotePatience); err != nil {
		return nil, err
	}
	return p.retryCommits(ctx, p.listPending(), names)
}

// selectMirrors finds the named mirrors. Without names, it finds all, or with --from all of that
// cluster.
func (p *promoter) selectMirrors(ctx context.Context, names []string) (err error) {
	p.mirrors, err = p.findMirrors(ctx, names)
	if err != nil {
		return err
	}
	if len(names) == 0 && p.source != nil {
		cluster, err := p.describeSource(ctx, nil, promotePatience)
		if err != nil {
			return err
		}
		p.mirrors = slices.DeleteFunc(p.mirrors, func(m *v1.Mirror) bool {
			isOther := m.GetOrigin().GetSourceCluster() != cluster.ID
			if isOther && !isPromoted(m) {
				p.log.tell("topic "+m.GetTopic(), "left out, because it mirrors another cluster")
			}
			return isOther
		})
	}
	isAssessed := p.isDryRun && p.source != nil // which names the topics without a mirror
	if len(p.mirrors) == 0 && !isAssessed {
		return fmt.Errorf("there is no mirror to promote: see malachi mirror status: %w", exit.ErrNothingHere)
	}
	return nil
}

// listPending returns the mirrors that are not promoted yet.
func (p *promoter) listPending() []*v1.Mirror {
	return slices.DeleteFunc(slices.Clone(p.mirrors), isPromoted)
}

// copiedEnds has, by topic and partition, the offset after the last copied one.
type copiedEnds map[string][]int64

// promote also repeats the call for a promoted mirror, which completes an interrupted promotion.
func (p *promoter) promote(ctx context.Context) (copiedEnds, error) {
	results := make([]*v1.PromoteMirrorResponse, len(p.mirrors))
	errs := make([]error, len(p.mirrors))
	each.Run(len(p.mirrors), 4*concurrency, func(i int) {
		m := p.mirrors[i]
		req := &v1.PromoteMirrorRequest{Topic: m.GetTopic(), Uid: m.GetUid(), SourceLost: p.source == nil}
		results[i], errs[i] = session.CallWithTimeout(ctx, p.here, layoutTimeout, "promote "+m.GetTopic(),
			p.here.Mirrors().PromoteMirror, req)
	})
	ends := copiedEnds{}
	for i, m := range p.mirrors {
		if errs[i] != nil {
			continue
		}
		copied := results[i].GetCopiedEndOffsets()
		ends[m.GetTopic()] = copied
		if isPromoted(m) {
			terminal.Say(p.std.Out, "topic %s is already promoted", m.GetTopic())
		} else {
			terminal.Say(p.std.Out, "promoted topic %s", m.GetTopic())
		}
		if p.source == nil && len(copied) > 0 {
			terminal.Say(p.std.Out, "topic %s lacks any records of its source from these offsets on: %s", m.GetTopic(),
				formatEnds(copied))
		}
	}
	// The source can be lost in the middle of a planned promotion, and --all also selects the
	// topics of earlier migrations. The brokers' refusal of those must not fail the others.
	for i, m := range p.mirrors {
		if p.source == nil && len(ends) > 0 && isPromoted(m) && findReason(errs[i]) == v1.Reason_CONFLICT {
			p.log.tellOnce(exit.Message(errs[i]))
			errs[i] = nil
		}
	}
	err := errors.Join(errs...)
	if err != nil && len(ends) > 0 {
		return nil, fmt.Errorf("%w: repeat the command: %w", err, exit.ErrPartly)
	}
	return ends, err
}

// checkEnds is needed because nothing can fence the source's producers. Even with an error, it
// returns the mirrors that end where their sources do.
func (p *promoter) checkEnds(ctx context.Context, ends copiedEnds) (complete []*v1.Mirror, _ error) {
	_, err := p.describeSource(ctx, listNames(p.mirrors), promotePatience)
	if err == nil {
		err = p.retrySource(ctx, p.listPending(), func(cluster *source.Cluster) error {
			return p.readBounds(ctx, cluster, p.mirrors)
		})
	}
	if err != nil {
		return nil, fmt.Errorf("promoted, but the source's ends are not checked: repeat the command: %w: %w", err,
			exit.ErrPartly)
	}
	moved := 0
	for _, m := range p.mirrors {
		subject, copied := "topic "+m.GetTopic(), ends[m.GetTopic()]
		// Only an earlier promotion leaves time for a change of either side's topic.
		if len(copied) == 0 || checkIdentity(p.cluster, m) != nil {
			p.log.tell(subject, "it was promoted before, and its source can no longer be checked, so its group "+
				"offsets are not copied again")
			continue
		}
		n := p.showMovedEnds(m, copied)
		if n == 0 {
			complete = append(complete, m)
		} else {
			p.log.tell(subject, "its group offsets are not copied again, because its source has changed")
		}
		moved += n
	}
	if moved > 0 {
		return complete, fmt.Errorf("promoted, but the source has changed in %s: stop its producers, and run "+
			"`malachi mirror append-late`: %w", terminal.Count(moved, "partition"), exit.ErrPartly)
	}
	return complete, nil
}

// showMovedEnds names and counts the partitions whose source does not end at the copied end, or
// has a transaction that will move its end.
func (p *promoter) showMovedEnds(m *v1.Mirror, ends []int64) (moved int) {
	for number, b := range p.bounds[m.GetTopic()] {
		end := findLateEnd(m, ends, number)
		at := place{m.GetTopic(), int32(number)}
		switch {
		case b.High != end:
			p.log.tellOnce(fmt.Sprintf("partition %s was copied up to offset %d, but its source now ends at %d",
				at, end, b.High))
		case b.HasStaged:
			p.log.tellOnce(explainVerdict(copier.InTransaction, at, b))
		default:
			continue
		}
		moved++
	}
	return moved
}
