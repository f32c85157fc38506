package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// concurrentPlans is the number of topics that a preview reads at a time.
const concurrentPlans = 16

// Plans previews the restore of each of a cluster's topics, including what it keeps under the
// policies that would apply. It writes nothing. It trusts the listing of the manifests; only Topic
// probes for newer ones.
func (s *Service) Plans(
	ctx context.Context, url string, cluster storage.ClusterID, want Options,
) ([]Restorable, error) {
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return nil, err
	}
	limit := want.Limit
	if want.Topic != "" {
		limit = 0 // any topic may have the name
	}
	listed, err := manifest.ListNewest(ctx, b, cluster, want.After, limit)
	if err != nil {
		return nil, err
	}
	src, err := s.readPolicies(ctx, url, cluster)
	if err != nil {
		return nil, err
	}
	local, err := s.readTargetFor(ctx, url, cluster, src)
	if err != nil {
		return nil, err
	}
	// withPolicies changes only this copy of the state. It shows the cluster as it would be once
	// the source's policies are restored.
	if !want.WithoutPolicies {
		local, _ = local.withPolicies(src, src.all)
	}
	byName := map[string]*metadata.Topic{}
	for _, t := range local.topics {
		if t.State == metadata.TopicActive {
			byName[t.Name] = t
		}
	}
	conflicts, err := s.findSchemaConflicts(ctx, url, cluster, want)
	if err != nil {
		return nil, err
	}
	rawBytes, err := s.compareRawBytes(ctx, url, cluster, src, want)
	if err != nil {
		return nil, err
	}
	if want.history, err = s.readHistory(ctx, url, cluster, want); err != nil {
		return nil, err
	}
	as := want.As
	want.As = "" // the plan shows the names in the source
	out := make([]Restorable, len(listed))
	running, planning := each.WithContext(ctx)
	running.SetLimit(concurrentPlans)
	for i, ref := range listed {
		running.Go(func() (err error) {
			if err := planning.Err(); err != nil {
				return err
			}
			r := &out[i]
			if *r, err = s.planNewest(planning, url, ref, ref.Topic, want, as != ""); err != nil || r.Plan == nil {
				return err
			}
			if t := byName[cmp.Or(as, r.Name)]; t != nil && s.isRestoreOf(t, r.Plan.State, as != "") {
				r.AlreadyRestored, r.Kept = true, describeKeptAndHeld(local.state, t, r.Plan.Bytes, s.topics.Now())
				return s.previewRepeat(planning, url, t, r, want)
			}
			if why := cmp.Or(conflicts.explain(r), rawBytes.explain(r)); why != "" {
				r.Plan, r.Why = nil, why
				return nil
			}
			// Even with WithoutPolicies, a restore adds the topic's own policy if it is missing.
			with, _ := local.withPolicies(src, src.missing(local.state, r.Plan.State.Policy))
			if err := s.bindTopic(with.state, src, url, r); err != nil {
				r.Plan, r.Why = nil, storage.Text(err)
			} else {
				r.noteSubjects(with.state, as)
				s.noteTakenName(planning, r, byName[cmp.Or(as, r.Name)])
			}
			return nil
		})
	}
	if err := running.Wait(); err != nil {
		return nil, err
	}
	out = slices.DeleteFunc(out, func(r Restorable) bool { return want.Topic != "" && r.Name != want.Topic })
	if want.Limit > 0 {
		out = out[:min(len(out), want.Limit)]
	}
	return out, want.history.findCompleteTimes(ctx, out, want)
}

// previewRepeat describes what remains to do for a topic that is already restored as t.
func (s *Service) previewRepeat(ctx context.Context, url string, t *metadata.Topic, r *Restorable, want Options) error {
	if fillsHole(r.Plan, t) {
		r.addNote("this cluster's topic keeps holes that the bucket no longer has: " +
			"to get those records, restore it again with --topic and --as")
	}
	if isRequired := want.RewindGroups && r.Risks != nil; isRequired || want.RewindTime != nil {
		unmoved, err := s.listUnmoved(ctx, t, r)
		if err != nil {
			return err
		}
		if isRequired {
			r.Risks.Groups = append(r.Risks.Groups, unmoved...)
		} else {
			r.RewindRemarks = unmoved
		}
	}
	if want.Topic == "" { // Policies adds the schemas
		return nil
	}
	lacks, err := s.lacksSchemas(ctx, url, r.Plan.State.Cluster)
	if lacks {
		r.Notice = "the restore adds the source's schemas that this cluster lacks"
	}
	return err
}

// fillsHole reports whether a plan has records that t has lost, as when an object has reached a
// copy of the bucket after the restore.
func fillsHole(plan *Topic, t *metadata.Topic) bool {
	for _, planned := range plan.State.Ranges {
		planned.ID.Topic = t.UID
		have := t.Range(planned.ID)
		if have == nil {
			continue
		}
		for _, seg := range have.Sealed {
			if seg.Loss() == nil {
				continue
			}
			if entry := findEntry(&planned, seg.ID.Seq); entry != nil && entry.Loss == nil && entry.Bytes > 0 {
				return true
			}
		}
	}
	return false
}

// isRestoreOf reports whether repeating a restore would add nothing to t. With copied, it also
// accepts a copy of an earlier state that is not adopted yet, because its restore was interrupted.
func (s *Service) isRestoreOf(t *metadata.Topic, planned *manifest.Topic, copied bool) bool {
	if t.RestoreTime == 0 || t.CreateTime != planned.CreateTime ||
		(t.UID == planned.UID) != (!copied && planned.Cluster != s.buckets.Cluster) {
		return false
	}
	if copied && t.Borrows() {
		return true
	}
	return !slices.ContainsFunc(planned.Ranges, func(r manifest.Range) bool {
		r.ID.Topic = t.UID
		have := t.Range(r.ID)
		if !r.State.HasFinalEnd() || have == nil {
			return r.State.HasFinalEnd()
		}
		// If the source still runs, only one of the two may end with a gap.
		lower, higher := min(have.SealedEnd, r.SealedEnd), max(have.SealedEnd, r.SealedEnd)
		return higher != lower && higher != findLostEnd(lower)
	})
}

// Summary is the part of a restore's preview that concerns no topic in its bucket.
type Summary struct {
	Policies []string // by name
	Omitted  []Omitted
	Notices  []string
	// HasWatermarks is set if the source's feature level has them.
	HasWatermarks bool
	// Missing names the topics that had records, but have no manifest. Limit is the latest
	// Options.CompleteTime that they permit, and RewindLimit the latest Options.RewindTime.
	Missing            []string
	Limit, RewindLimit storage.Time
}

// Omitted is a topic that is only in another of the source's buckets.
type Omitted struct {
	UID        storage.TopicUID
	Name       string // empty if its manifests are unreadable
	CreateTime storage.Time
	Bucket     string
	Command    string // restores the topics of Bucket
}

// Summarize lists the source's policies. With whole, it also previews their restore, and finds what
// a restore from url leaves out (INV-F3). It previews the schemas for a single topic too.
func (s *Service) Summarize(
	ctx context.Context, url string, cluster storage.ClusterID, want Options, whole bool,
) (out Summary, err error) {
	src, err := s.readPolicies(ctx, url, cluster)
	for _, p := range src.all {
		out.Policies = append(out.Policies, p.Name)
	}
	if err == nil {
		// A copy of the bucket that lacks the cluster's manifest can lack the watermarks too.
		out.HasWatermarks = src.state.Level >= storage.LevelWatermarks || len(src.all) == 0
		err = s.summarizeWatermarks(ctx, url, cluster, want, whole && want.Topic == "", &out)
	}
	if err == nil && !whole && want.Topic != "" {
		out.Notices, err = s.restoreSchemas(ctx, url, cluster, true)
	}
	slices.Sort(out.Policies)
	if err != nil || !whole {
		return out, err
	}
	local, err := s.readTargetFor(ctx, url, cluster, src)
	if err != nil {
		return out, err
	}
	if !want.WithoutPolicies {
		_, result := local.withPolicies(src, src.all)
		out.Notices = result.Notices
		for _, name := range slices.Sorted(maps.Keys(result.Failed)) {
			out.Notices = append(out.Notices,
				fmt.Sprintf("policy %s cannot be restored: %s", name, storage.Text(result.Failed[name])))
		}
	}
	notices, err := s.restoreSchemas(ctx, url, cluster, true)
	if err != nil {
		return out, err
	}
	out.Notices = append(out.Notices, notices...)
	for _, p := range src.state.Policies {
		if !p.Tiering {
			out.Notices = append(out.Notices,
				fmt.Sprintf("policy %s has tiering off, so its topics may be in no bucket", p.Name))
		}
	}
	isDefault, err := s.hasObject(ctx, url, tiering.OwnerKey(cluster))
	if err != nil {
		return out, err
	}
	if !isDefault {
		out.Notices = append(out.Notices, "this is not the default bucket of the source's brokers; "+
			"restore the topics of that one with `"+restoreCommand("URL", cluster)+"`")
	}
	return out, s.findOmitted(ctx, url, cluster, src, local, want, &out)
}

// otherBuckets returns the buckets that the policies name, except url.
func (src sourcePolicies) otherBuckets(url string) []string {
	all := []string{url}
	for _, p := range src.all {
		named := BucketOf(p)
		if named != "" && !slices.ContainsFunc(all, func(u string) bool { return bucketurl.SameLocation(u, named) }) {
			all = append(all, named)
		}
	}
	return all[1:]
}

// findOmitted adds the live topics that are in the source's other buckets, but neither in url nor
// in this cluster. A bucket that it cannot read becomes a notice.
func (s *Service) findOmitted(
	ctx context.Context, url string, cluster storage.ClusterID, src sourcePolicies, local target, want Options,
	out *Summary,
) error {
	others := src.otherBuckets(url)
	if len(others) == 0 {
		return nil
	}
	b, err := s.buckets.Get(ctx, url)
	if err != nil {
		return err
	}
	listed, err := manifest.ListNewest(ctx, b, cluster, storage.TopicUID{}, 0)
	if err != nil {
		return err
	}
	seen := map[storage.TopicUID]bool{}
	for _, ref := range listed {
		seen[ref.Topic] = true
	}
	for _, t := range local.topics {
		seen[t.UID] = seen[t.UID] || t.State == metadata.TopicActive
	}
	for _, other := range others {
		found, err := s.listTopics(ctx, other, cluster, want, seen)
		if err != nil {
			if fault, ok := errors.AsType[*objectstore.Error](err); ok {
				err = fault.Kind // drivers' connection errors are very long
			}
			out.Notices = append(out.Notices, fmt.Sprintf("a policy names bucket %s, which cannot be read (%s); "+
				"restore its topics with `%s`", other, storage.Text(err), restoreCommand(other, cluster)))
		}
		for _, t := range found {
			seen[t.UID] = true
		}
		out.Omitted = append(out.Omitted, found...)
	}
	slices.SortStableFunc(out.Omitted, func(a, b Omitted) int { return strings.Compare(a.Name, b.Name) })
	return ctx.Err()
}

// listTopics returns the wanted topics of one of the source's other buckets, except those in seen.
func (s *Service) listTopics(
	ctx context.Context, url string, cluster storage.ClusterID, want Options, seen map[storage.TopicUID]bool,
) ([]Omitted, error) {
	b, _, err := s.secondaryOpener(want)(ctx, url)
	if err != nil {
		return nil, err
	}
	// Unlike a listing, this request fails fast if the bucket's server no longer exists.
	if _, err := b.Head(ctx, tiering.OwnerKey(cluster)); err != nil && !errors.Is(err, objectstore.ErrNotFound) {
		return nil, err
	}
	listed, err := manifest.ListNewest(ctx, b, cluster, storage.TopicUID{}, 0)
	if err != nil {
		return nil, err
	}
	listed = slices.DeleteFunc(listed, func(ref manifest.Ref) bool { return seen[ref.Topic] })
	out := make([]Omitted, len(listed))
	running, ctx := each.WithContext(ctx)
	running.SetLimit(concurrentPlans)
	for i, ref := range listed {
		running.Go(func() error {
			m, _, err := readManifest(ctx, b, ref)
			if errors.Is(err, storage.ErrCorrupt) || errors.Is(err, storage.ErrNewerFormat) {
				m, err = &manifest.Topic{}, nil
			}
			if err == nil && m.State != manifest.TopicDeleting && (want.Topic == "" || want.Topic == m.Name) {
				out[i] = Omitted{ref.Topic, m.Name, m.CreateTime, url, restoreCommand(url, cluster)}
			}
			return err
		})
	}
	if err := running.Wait(); err != nil {
		return nil, err
	}
	return slices.DeleteFunc(out, func(t Omitted) bool { return t.Bucket == "" }), nil
}

func restoreCommand(url string, cluster storage.ClusterID) string {
	return fmt.Sprintf("malachi restore --from '%s' --cluster %s", strings.ReplaceAll(url, "'", `'\''`), cluster)
}
