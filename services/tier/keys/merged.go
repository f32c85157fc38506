package keys

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/keyindex"
)

// maxBuildTime is when a build settles for a shorter run, so that other ranges get their turn.
const maxBuildTime = 10 * time.Second

// maintains reports whether this broker is the one that changes the runs of a range. Brokers that
// disagree only waste work, because each change names the version of the list.
func (s *Service) maintains(id storage.RangeID) bool {
	var active []storage.BrokerID
	ranks := map[storage.BrokerID]storage.Position{}
	for _, b := range s.topics.CachedState().Brokers {
		if b.State == root.BrokerActive {
			active = append(active, b.ID)
			ranks[b.ID] = storage.PositionOfKey([]byte(id.String() + b.ID.String()))
		}
	}
	slices.SortFunc(active, func(a, b storage.BrokerID) int { return cmp.Compare(ranks[b], ranks[a]) })
	return s.topics.ChooseWorker(active) == s.topics.Self
}

// maintainRuns makes one change at a time, and lets the ranges take turns.
func (s *Service) maintainRuns(ctx context.Context, due *workSet[storage.RangeID]) {
	for {
		select {
		case <-ctx.Done():
			return
		case broken := <-s.brokenRuns:
			s.dropBrokenRun(ctx, broken)
		case <-due.added:
		}
		for _, id := range due.takeAll() {
			changed, err := false, jobs.ErrPanicked
			jobs.Try(ctx, jobs.Topic(id.Topic), func() { changed, err = s.changeRuns(ctx, id) })
			if err != nil && !errors.Is(err, storage.ErrConflict) { // the next scan tries again
				s.failed.add(id)
				s.warn(ctx, "range "+id.String(), err)
			} else if changed {
				due.add(id)
			}
		}
	}
}

// changeRuns makes the next change to the runs of a range, if there is one.
func (s *Service) changeRuns(ctx context.Context, id storage.RangeID) (changed bool, _ error) {
	t, r := s.findRange(id)
	if r == nil || ctx.Err() != nil || s.failed.has(id) || !s.maintains(id) {
		return false, nil
	}
	if s.plan(t, r, s.unreadable.has).action == actionNone {
		return false, nil
	}
	// A dropped run is deleted, so the plan must not rest on cached metadata.
	t, err := s.deps.ControlPlane.ReadTopic(ctx, t.Name)
	if err == nil {
		_, err = s.deps.ControlPlane.ReadState(ctx)
	}
	if err != nil || t.UID != id.Topic {
		return false, err
	}
	r = t.Range(id)
	c := s.plan(t, r, s.unreadable.has)
	var added []metadata.KeyRun
	switch c.action {
	case actionNone:
		return false, nil
	case actionDrop:
	case actionMerge, actionBuild:
		// The object is written before the list names it. The nonce keeps competing attempts apart,
		// and the sweep deletes a run that the list's next version has not taken.
		run := metadata.KeyRun{Version: r.Keys.Version + 1, Nonce: rand.Uint64(), Bucket: s.topics.Policy(t).Bucket}
		if err := s.writeObject(ctx, run.Bucket, s.keyOf(id, run), func(out io.Writer) (err error) {
			if c.action == actionMerge {
				run.Run, err = s.mergeRuns(ctx, out, r, r.Keys.Runs[c.first:c.end])
			} else {
				run.Run, err = s.buildRun(ctx, out, r, c.span)
			}
			return err
		}); err != nil {
			return false, err
		}
		added = append(added, run)
	}
	err = s.replaceRuns(ctx, t, r, c.first, c.end, added)
	return err == nil, err
}

// plan is planChange under a topic's policy.
func (s *Service) plan(t *metadata.Topic, r *metadata.Range, unreadable func(any) bool) change {
	on, off := s.readSetting(t)
	if off && len(r.Keys.Runs) > 0 {
		return change{action: actionDrop, end: len(r.Keys.Runs)}
	}
	if !on || s.topics.Paused() {
		return change{}
	}
	policy, c := s.topics.Policy(t), planChange(r, unreadable)
	if !policy.Tiering && c.action != actionDrop {
		return change{}
	}
	return c
}

func (s *Service) replaceRuns(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, first, end int, with []metadata.KeyRun,
) error {
	_, err := s.deps.ControlPlane.Tier(ctx, &metadata.SetKeyRuns{TopicName: t.Name, Range: r.ID, Keys: metadata.KeyRuns{
		Version: r.Keys.Version + 1, Runs: slices.Concat(r.Keys.Runs[:first], with, r.Keys.Runs[end:]),
	}})
	return err
}

// buildRun indexes a prefix of a span. It keeps its progress if a segment is unreadable.
func (s *Service) buildRun(
	ctx context.Context, out io.Writer, r *metadata.Range, span keyindex.Span,
) (_ keyindex.Run, err error) {
	table, deadline := keyindex.NewTable(r.KeySlice(), span.From), time.Now().Add(maxBuildTime)
	lastYield, sinceYield := time.Now(), 0
	for err == nil && table.To < span.To && table.Entries() < tableEntries && time.Now().Before(deadline) {
		seg := r.SegmentAt(table.To)
		if seg.State == metadata.SegmentFolded {
			var p metadata.Page
			if p, err = s.deps.Buckets.Page(ctx, seg); err != nil {
				break
			}
			seg = p.At(p.IndexAt(table.To))
		}
		var scanned int
		scanned, err = s.scan(ctx, seg, table, &sync.Mutex{}, min(span.To, seg.End.Next()), stepBytes)
		if sinceYield += scanned; sinceYield >= stepBytes {
			s.deps.Yield(ctx, lastYield)
			lastYield, sinceYield = time.Now(), 0
		}
	}
	if table.Len() == 0 {
		seg := r.SegmentAt(span.From)
		s.unreadable.add(seg.ID)
		if seg.Location() != nil {
			s.avoidFormerBucket(r.ID, seg.Location().Bucket, err)
		}
		return keyindex.Run{}, fmt.Errorf("index offset %d: %w", span.From, errors.Join(err, storage.ErrUnavailable))
	}
	return table.WriteRun(out)
}

func (s *Service) mergeRuns(
	ctx context.Context, out io.Writer, r *metadata.Range, runs []metadata.KeyRun,
) (keyindex.Run, error) {
	sources, lastYield, sinceYield := make([]keyindex.Source, len(runs)), time.Now(), 0
	for i, run := range runs {
		read := s.objectReader(ctx, run.Bucket, s.keyOf(r.ID, run))
		sources[i] = keyindex.Source{Run: run.Run, Read: func(at uint64, n int) ([]byte, error) {
			if s.topics.Paused() {
				return nil, fmt.Errorf("tiering is paused: %w", storage.ErrConflict)
			}
			if sinceYield += n; sinceYield >= stepBytes/2 {
				s.deps.Yield(ctx, lastYield)
				lastYield, sinceYield = time.Now(), 0
			}
			return read(at, n)
		}}
	}
	merged, err := keyindex.Merge(out, sources, r.Start)
	if failed, ok := errors.AsType[*keyindex.SourceError](err); ok {
		s.reportIfBroken(r.ID, runs[failed.Index], err)
		s.avoidFormerBucket(r.ID, runs[failed.Index].Bucket, err)
	}
	return merged, err
}

// avoidFormerBucket marks a bucket as unreadable if it is unreachable, and new runs go elsewhere.
func (s *Service) avoidFormerBucket(id storage.RangeID, url string, err error) {
	if t, _ := s.findRange(id); t != nil && errors.Is(err, storage.ErrUnavailable) &&
		s.topics.Location(url).URL != s.topics.Location(s.topics.Policy(t).Bucket).URL {
		s.unreadable.add(url)
	}
}

// brokenRun is a run whose object is missing or corrupt.
type brokenRun struct {
	rangeID storage.RangeID
	run     metadata.KeyRun
	why     error
}

func (s *Service) reportIfBroken(id storage.RangeID, run metadata.KeyRun, err error) {
	if errors.Is(err, storage.ErrCorrupt) {
		select {
		case s.brokenRuns <- brokenRun{id, run, err}:
		default: // a later read reports it again
		}
	}
}

// dropBrokenRun leaves a gap in the list, which is then indexed again.
func (s *Service) dropBrokenRun(ctx context.Context, b brokenRun) {
	t, r := s.findRange(b.rangeID)
	if r == nil || s.topics.Paused() {
		return
	}
	if i := slices.Index(r.Keys.Runs, b.run); i >= 0 && s.replaceRuns(ctx, t, r, i, i+1, nil) == nil {
		s.deps.Logger.WarnContext(ctx, "rebuilding a missing or corrupt key index object",
			"topic", t.Name, "object", s.keyOf(b.rangeID, b.run), "error", b.why)
	}
}
