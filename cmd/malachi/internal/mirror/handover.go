package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/kafka/source"
)

// noGroupNote needs consent, because Kafka silently omits the groups that a user may not describe.
const noGroupNote = "the source may hide its groups: if it has none, pass --groups ''"

// errOmitted means that the source has omitted a group from its list, but has its offsets.
var errOmitted = errors.New("the source's list of groups is incomplete")

// confirmFindings prints the assessment, and copies the groups before the promotion. It asks once
// before it leaves out any selected topic, setting, group or schema.
func (p *promoter) confirmFindings(ctx context.Context) error {
	a, err := assessor{clusters: p.clusters, skipsPromoted: !p.hasTopicsFlag}.assess(ctx, p.mirrors)
	if err != nil {
		return err
	}
	// Only an attempt shows every reason for which the brokers refuse a group.
	refused := make([][]string, len(p.mirrors))
	errs := make([]error, len(p.mirrors))
	each.Run(len(p.mirrors), concurrency, func(i int) {
		if t := a.topics[i]; t.isComparable() {
			refused[i], errs[i] = p.copyGroupsOf(ctx, t.mirror, t.commits, beforePromotion)
		}
	})
	notes := slices.Concat(refused...)
	for _, f := range a.listFindings() {
		if f.kind.effect == needsConsent {
			notes = append(notes, f.String())
		} else {
			p.log.tellOnce(f.String())
		}
	}
	p.acceptedNotes = map[string]bool{}
	for _, note := range notes {
		p.log.tellOnce(note)
		p.acceptedNotes[note] = true // the promotion continues only with consent
	}
	if err := cmp.Or(a.err, cmp.Or(errs...)); err != nil {
		return err
	}
	return flags.Confirm(ctx, p.std, p.yes || len(notes) == 0, "Promote although this cluster differs from the source?")
}

func describeHidden(m *v1.Mirror, unlisted unlistedGroups) (notes []string) {
	for _, note := range unlisted.hidden {
		notes = append(notes, "topic "+m.GetTopic()+": "+note)
	}
	return notes
}

// copyGroupsOf describes each group that keeps other offsets than it has in the source. After the
// promotion, a transient refusal is an error instead, because no later step copies that group.
func (p *promoter) copyGroupsOf(
	ctx context.Context, m *v1.Mirror, groups map[string][]group.Offset, mode copyMode,
) (notes []string, failure error) {
	refused, err := p.copyGroups(ctx, m.GetTopic(), m.GetUid(), groups, mode)
	if err != nil {
		return nil, err
	}
	for _, name := range slices.Sorted(maps.Keys(refused)) {
		isTransient := !hasMoved(refused[name]) && refused[name].GetDetail().GetRetryDelay() != nil
		if mode == afterPromotion && isTransient {
			failure = errors.Join(failure, fmt.Errorf("group %s: %s", name, refused[name].GetMessage()))
			continue
		}
		here, err := p.readOffsetsHere(ctx, m.GetTopic(), name)
		if err != nil && !isUnreadable(err) {
			return nil, err
		}
		if hasOtherOffsets(m, name, groups[name], here) {
			cause := explainRefusal(m.GetTopic(), name, refused[name])
			notes = append(notes, "topic "+m.GetTopic()+": "+describeOtherOffsets(name, cause))
		}
	}
	return notes, failure
}

// copyGroupsAgain follows the promotion, because until then a delayed call of a running copier can
// store older offsets. It takes the mirrors whose sources have not grown, so that the commits still
// mean the same records here. With failsIfOmitted, a group that has offsets but that the source did
// not list causes errOmitted, even if the user has accepted that.
func (p *promoter) copyGroupsAgain(
	ctx context.Context, mirrors []*v1.Mirror, ends copiedEnds, commits source.Commits, failsIfOmitted bool,
) error {
	errs := make([]error, len(mirrors))
	each.Run(len(mirrors), concurrency, func(i int) {
		m := mirrors[i]
		// A topic that was promoted and written to earlier is left alone: its groups may have been
		// deleted on purpose.
		if isPromoted(m) {
			isUnchanged, err := p.checkUnchanged(ctx, m, ends[m.GetTopic()])
			if !isUnchanged {
				errs[i] = err
				return
			}
		}
		notes, copyErr := p.copyGroupsOf(ctx, m, commits[m.GetTopic()], afterPromotion)
		unlisted, listErr := p.retryUnlistedGroups(ctx, m, commits[m.GetTopic()])
		if failsIfOmitted && unlisted.hasOmitted {
			errs[i] = errOmitted
			return
		}
		if p.listsNoGroup() {
			notes = append(notes, noGroupNote)
		}
		notes = append(notes, describeHidden(m, unlisted)...)
		errs[i] = errors.Join(copyErr, listErr, p.requireConsent(notes))
	})
	return cmp.Or(errs...)
}

// requireConsent fails for each note that the user has accepted neither before the promotion nor
// with --yes.
func (p *promoter) requireConsent(notes []string) (err error) {
	for _, note := range notes {
		switch {
		case p.acceptedNotes[note]:
		case p.yes:
			p.log.tell(note, "accepted because of --yes")
		default:
			err = errors.Join(err, fmt.Errorf("%s (to accept that, add --yes)", note))
		}
	}
	return err
}

// checkUnchanged reports whether a promoted topic still ends where its copy did, and says so if it
// does not. It lists the topic again, because the first listing can precede the promotion's seals.
func (p *promoter) checkUnchanged(ctx context.Context, m *v1.Mirror, ends []int64) (bool, error) {
	found, err := p.findMirrors(ctx, []string{m.GetTopic()})
	if err != nil {
		return false, err
	}
	isUnchanged, err := endsAt(found[0], ends)
	if err == nil && !isUnchanged {
		p.log.tell("topic "+m.GetTopic(), "its group offsets are not copied again, because it has been written to "+
			"since its promotion: see `malachi mirror move-group --help`")
	}
	return isUnchanged, err
}

// endsAt fails if the end of a partition is unknown.
func endsAt(m *v1.Mirror, ends []int64) (bool, error) {
	var listed []int64
	for number := range int32(len(m.GetPartitions())) {
		end, err := findListedEnd(m, place{m.GetTopic(), number})
		if err != nil {
			return false, err
		}
		listed = append(listed, end)
	}
	return slices.Equal(listed, ends), nil
}

func (p *promoter) copyLastStarts(ctx context.Context) error {
	pending := p.listPending()
	errs := make([]error, len(pending))
	each.Run(len(pending), concurrency, func(i int) {
		m := pending[i]
		starts := map[int32]int64{}
		for number, listed := range m.GetPartitions() { // each ends where its source does
			start := p.bounds[m.GetTopic()][number].Start
			if start > listed.GetStartOffset() {
				starts[int32(number)] = start
			}
		}
		errs[i] = p.trim(ctx, m.GetTopic(), m.GetUid(), starts)
	})
	return cmp.Or(errs...)
}
