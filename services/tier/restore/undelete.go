package restore

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// Undeleter restores this cluster's deleted topics while their objects await the sweep.
//
// The old UID stays deleted, so an obsolete object never becomes live again in its own topic. The
// new topic borrows the objects until it has adopted them. Policies and schemas are not restored,
// because that could revive deleted ones.
type Undeleter struct {
	*Service
	grace time.Duration
	// skipAdoption is drain.Service.SkipAdoption.
	skipAdoption func(context.Context, *metadata.Topic) error
}

// NewUndeleter returns an Undeleter for this broker's grace period.
func NewUndeleter(
	s *Service, grace time.Duration, skipAdoption func(context.Context, *metadata.Topic) error,
) *Undeleter {
	return &Undeleter{s, grace, skipAdoption}
}

// CountUnadopted counts the deleted topics that can be undeleted only with the source of a restore,
// and that no adoption will make independent of it.
func (u *Undeleter) CountUnadopted(all *metadata.Catalog) (n int) {
	restored := listRestoredTopics(all)
	for _, d := range all.ListDeletions() {
		isDeclined := d.Drain.IsRunning() && !d.Topic.Adopts && d.Topic.BorrowsOutside(u.buckets.Cluster)
		isKept := d.Grace.End(d.Time, storage.Time(u.grace)) > u.topics.Now()
		if (d.Drain.Unadopted || isDeclined) && isKept && findUndeleted(restored, d.UID) == nil {
			n++
		}
	}
	return n
}

// computeDeadline leaves the last tenth of the grace period for the import. A sweep that may delete
// the objects begins after that, and so finds them borrowed.
func (u *Undeleter) computeDeadline(d metadata.Deletion) storage.Time {
	grace := d.Grace.Length(storage.Time(u.grace))
	return d.Time.Add(grace - grace/10)
}

// Grace returns the grace period that a deletion through this broker gets.
func (u *Undeleter) Grace() time.Duration { return u.grace }

// PredictDeadline returns until when a topic that is deleted now can be undeleted, or 0.
func (u *Undeleter) PredictDeadline(t *metadata.Topic) storage.Time {
	if !u.topics.Policy(t).Tiering {
		return 0
	}
	return u.computeDeadline(metadata.Deletion{Time: u.topics.Now()})
}

// FindBucket returns the URL to which a topic is tiered, or "". It includes this broker's default,
// and no bucket move.
func (u *Undeleter) FindBucket(t *metadata.Topic) string {
	if p := u.topics.Policy(t); p.Tiering {
		return p.Bucket
	}
	return ""
}

// Deleted is a deletion that is recent enough for an undelete.
type Deleted struct {
	metadata.Deletion
	Deadline storage.Time
	// UndeletedAs is the name of the active topic that an undelete has made of it, or "".
	UndeletedAs string
}

// ListDeleted returns up to limit recent deletions that pass a filter, in the order of
// Catalog.ListDeletions. Errors: storage.ErrUnavailable.
func (u *Undeleter) ListDeleted(
	ctx context.Context, limit int, isWanted func(metadata.Deletion) bool,
) (out []Deleted, _ error) {
	all, err := u.deps.ControlPlane.ReadAll(ctx)
	if err != nil || len(u.buckets.Claimed()) == 0 {
		return nil, err
	}
	restored := listRestoredTopics(all)
	for _, d := range all.ListDeletions() {
		if len(out) == limit {
			break
		}
		one := Deleted{Deletion: d, Deadline: u.computeDeadline(d)}
		isFinal := d.Recovered || d.Saved == metadata.SavedNothing || d.Grace.Purged
		if isFinal || one.Deadline <= u.topics.Now() || !isWanted(d) {
			continue
		}
		if t := findUndeleted(restored, d.UID); t != nil {
			one.UndeletedAs = t.Name
		}
		out = append(out, one)
	}
	return out, nil
}

// listRestoredTopics includes the topics that are being imported.
func listRestoredTopics(all *metadata.Catalog) (out []*metadata.Topic) {
	for t := range all.Topics() {
		if t.RestoreTime != 0 {
			out = append(out, t)
		}
	}
	return out
}

// findUndeleted returns the active topic that an undelete has made of source, or nil.
func findUndeleted(restored []*metadata.Topic, source storage.TopicUID) *metadata.Topic {
	for _, t := range restored {
		if t.State == metadata.TopicActive && metadata.IsUndeletedFrom(t.UID, source) {
			return t
		}
	}
	return nil
}

// Undeleted is the result of an undelete. Its UID and Name are those of the new topic.
type Undeleted struct {
	Restorable
	// OffsetShift was added to the Kafka offsets of the records and groups.
	OffsetShift int64
	// lacksEnds means that the bucket has lost the manifests with the seals of the drain.
	lacksEnds bool
}

// Undelete restores the deleted topic with a name and a UID. A zero UID selects the name's last
// deletion. Of want, it uses As, Accept, Allow and OnOpen. A repeated call sets AlreadyRestored.
// Errors: storage.ErrTopicNotFound, ErrTopicExists, ErrConflict with the obstacle, ErrUnavailable
// (also if the topic is still draining), ErrOutcomeUnknown, *consent.Refusal.
func (u *Undeleter) Undelete(
	ctx context.Context, name string, uid storage.TopicUID, want Options,
) (out Undeleted, _ error) {
	if _, err := u.deps.ControlPlane.ReadState(ctx); err != nil { // the refusals below are final
		return out, err
	}
	all, err := u.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return out, err
	}
	deletions, restored := all.ListDeletions(), listRestoredTopics(all)
	d, err := selectDeletion(deletions, name, uid)
	if err != nil {
		return out, err
	}
	if d.Drain.IsRunning() { // the records that are still on their way would become permanent holes
		if err := u.awaitDrain(ctx, all, d, want); err != nil {
			return out, err
		}
		return u.Undelete(ctx, name, uid, want)
	}
	// A repeated call gets these notes too, because the first response may have been lost.
	if d.Saved != metadata.SavedAll {
		out.addNote("its newest records can be missing, because its deletion did not find all of them uploaded")
	}
	if mayLackGroups(d) {
		out.addNote("its consumer groups can be missing or at older positions, because its deletion did not save them")
	}
	if t := findUndeleted(restored, d.UID); t != nil {
		if want.As != "" && want.As != t.Name {
			return out, fmt.Errorf("it is already undeleted as %s: repeat the command without --as: %w",
				t.Name, storage.ErrConflict)
		}
		out.Restorable = Restorable{UID: t.UID, Name: t.Name, Note: out.Note, AlreadyRestored: true}
		return out, nil
	}
	// If the topic was undeleted and deleted again, this older state could bring back trimmed or
	// erased records. The operator must then name its UID explicitly.
	for _, later := range deletions {
		if metadata.IsUndeletedFrom(later.UID, d.UID) {
			out.Notice = fmt.Sprintf("it was undeleted before, as %s with UID %s, and lacks the records, trims and "+
				"erasures of that topic", later.Name, later.UID)
		}
	}
	if out.Notice != "" && uid.IsZero() {
		return out, fmt.Errorf("%s: undelete that topic, or add --uid %s: %w", out.Notice, d.UID, storage.ErrConflict)
	}
	// After the grace period, the sweep deletes the objects that the new topic would read.
	if err := u.checkDeadline(d); err != nil {
		return out, err
	}
	want.As = cmp.Or(want.As, name)
	out.Name, out.UID = name, chooseUndeletedUID(restored, d.UID, want.As)
	isFirst := out.Notice == ""
	if err := u.planUndelete(ctx, d, isFirst, want, &out); err != nil {
		return out, err
	}
	roles := out.Plan.State.Transactions
	lacksPositions := roles.Has(topicconfig.Input) && mayLackGroups(d)
	isSaved := d.Saved == metadata.SavedAll && !out.lacksEnds && len(out.Plan.Holes) == 0 && !lacksPositions
	if err := u.checkWhole(ctx, d, roles, isSaved, want); err != nil {
		return out, err
	}
	out.noteSubjects(u.topics.CachedState(), want.As)
	out.Name = want.As
	err = u.importUndeleted(ctx, d, &out)
	return out, err
}

func mayLackGroups(d metadata.Deletion) bool {
	if d.Drain.Started {
		return !d.Drain.SavedGroups
	}
	return d.Saved != metadata.SavedAll
}

// An undelete waits up to drainWait, so that it need not be repeated after an ordinary deletion.
const drainWait, drainPoll = 10 * time.Second, 50 * time.Millisecond

// awaitDrain returns nil once the drain of d has ended.
func (u *Undeleter) awaitDrain(ctx context.Context, all *metadata.Catalog, d metadata.Deletion, want Options) error {
	t := d.Topic
	// These obstacles also stop the drain, and only an operator can remove them.
	if _, err := u.findDestination(manifests.FromTopic(u.buckets.Cluster, t)); err != nil {
		return err
	}
	limit := drainWait
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)/2)
	}
	waiting, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for pause.For(waiting, drainPoll) == nil {
		now := u.topics.Draining(t.UID)
		if now == nil {
			return nil
		}
		if now.Adopts && now.IsSaved() { // the undeleted topic continues the adoption, so it must come to exist
			if err := u.rehearseUndelete(ctx, all, d, want); err != nil {
				return err
			}
			if err := u.checkWhole(ctx, d, now.Transactions, true, want); err != nil {
				return err
			}
			return u.skipAdoption(ctx, now)
		}
	}
	return fmt.Errorf("it is still uploading its last records and groups, at most until %s: retry, or discard "+
		"them with --end-drain --uid %s: %w",
		time.Unix(0, int64(t.DrainDeadline())).UTC().Format(time.RFC3339), t.UID, storage.ErrUnavailable)
}

// EndDrain discards what a draining topic has not saved yet, unless an Undelete with want would
// then fail. It does nothing if the drain has ended. Errors as Undelete.
func (u *Undeleter) EndDrain(ctx context.Context, name string, uid storage.TopicUID, want Options) error {
	if _, err := u.deps.ControlPlane.ReadState(ctx); err != nil {
		return err
	}
	all, err := u.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return err
	}
	d, err := selectDeletion(all.ListDeletions(), name, uid)
	if err != nil || !d.Drain.IsRunning() {
		return err
	}
	// A bucket outage holds up both the drain and the undelete. Ending the drain would then lose
	// records, and return the topic no sooner.
	if err := u.rehearseUndelete(ctx, all, d, want); err != nil {
		return fmt.Errorf("nothing was discarded, because the undelete would fail: %w", err)
	}
	if err := u.checkWhole(ctx, d, d.Topic.Transactions, false, want); err != nil {
		return err
	}
	if err := u.deps.ControlPlane.EndDrain(ctx, metadata.EndDrain{Name: name, UID: d.UID}); err != nil {
		return err
	}
	u.log.WarnContext(ctx, "an operator has ended the drain of a deleted topic", "topic", name, "uid", d.UID.String())
	return nil
}

// rehearseUndelete returns an obstacle to the undelete of d. It changes nothing.
func (u *Undeleter) rehearseUndelete(
	ctx context.Context, all *metadata.Catalog, d metadata.Deletion, want Options,
) error {
	want.As = cmp.Or(want.As, d.Name)
	for t := range all.Topics() {
		if t.State == metadata.TopicActive && t.Name == want.As {
			return explainTakenName(want.As, d.UID)
		}
	}
	if err := u.checkDeadline(d); err != nil {
		return err
	}
	return u.planUndelete(ctx, d, true, want, &Undeleted{UID: chooseUndeletedUID(nil, d.UID, want.As)})
}

func explainTakenName(name string, deleted storage.TopicUID) error {
	return fmt.Errorf("the name %s is taken: choose another with --as, or delete that topic and add --uid %s: %w",
		name, deleted, storage.ErrTopicExists)
}

func selectDeletion(all []metadata.Deletion, name string, uid storage.TopicUID) (metadata.Deletion, error) {
	for _, d := range slices.Backward(all) {
		if d.Name != name || (!uid.IsZero() && d.UID != uid) {
			continue
		}
		if d.Recovered {
			return d, fmt.Errorf("a cluster recovery has lost its last state: %w", errOutdatedState)
		}
		if d.Saved == metadata.SavedNothing {
			return d, fmt.Errorf("it was not tiered, so no bucket has its records; for an earlier topic of this "+
				"name, add its --uid from `malachi topic list --deleted`: %w", storage.ErrConflict)
		}
		return d, nil
	}
	return metadata.Deletion{}, fmt.Errorf("there is no such deletion: %w", storage.ErrTopicNotFound)
}

var errOutdatedState = fmt.Errorf("an older state could return trimmed or erased records; to accept that, use "+
	"`malachi restore` with --topic, --as and --accept-older-state: %w", storage.ErrConflict)

// chooseUndeletedUID reuses the UID of an interrupted import, which the new import then replaces.
func chooseUndeletedUID(restored []*metadata.Topic, source storage.TopicUID, name string) storage.TopicUID {
	for _, t := range restored {
		if t.State == metadata.TopicImporting && t.Name == name && metadata.IsUndeletedFrom(t.UID, source) {
			return t.UID
		}
	}
	var random storage.TopicUID
	_, _ = rand.Read(random[:]) // it never fails
	return metadata.UndeletedUID(random, source)
}

func (u *Undeleter) checkDeadline(d metadata.Deletion) error {
	if d.Grace.Purged {
		return fmt.Errorf("it has been purged: restore it from a copy of the bucket: %w", storage.ErrConflict)
	}
	if why := u.topics.ClockFault(); why != "" {
		return fmt.Errorf("this broker's clock is untrusted: %s: %w", why, storage.ErrUnavailable)
	}
	if deadline := u.computeDeadline(d); u.topics.Now() >= deadline {
		return fmt.Errorf("its deletion could be undone only until %s: restore it from a copy of the bucket: %w",
			time.Unix(0, int64(deadline)).UTC().Format(time.RFC3339), storage.ErrConflict)
	}
	return nil
}

// planUndelete sets r.Plan, for the UID in r. isFirst means that d was never undeleted before.
func (u *Undeleter) planUndelete(
	ctx context.Context, d metadata.Deletion, isFirst bool, want Options, r *Undeleted,
) error {
	found := u.searchBuckets(ctx, d)
	m, err := u.selectFinalState(d, found)
	if err != nil {
		return err
	}
	url, err := u.findDestination(m)
	if err != nil {
		return err
	}
	var newest remnants // a topic that has changed its bucket has group backups in several
	for _, in := range found {
		switch {
		case in.err != nil && in.url == url:
			return in.err
		case in.err != nil: // a former bucket may no longer exist
			r.addNote("bucket " + in.url + " could not be searched for a newer backup of its consumer groups")
		case in.groupsTime.After(newest.groupsTime):
			newest = in
		}
	}
	b, err := u.buckets.Get(ctx, url)
	if err != nil {
		return err
	}
	m.State = manifest.TopicActive // only in this copy, so that no restore or recovery revives it
	in, err := Gather(ctx, Source{Bucket: b, URL: url, Open: u.secondaryOpener(want)}, m)
	if err == nil && newest.bucket != nil {
		in.Groups, err = readGroups(ctx, newest.bucket, m, &r.Restorable)
	}
	if err != nil {
		return buckets.ToStorageError(err)
	}
	in.UID, in.Name = r.UID, want.As
	in.Timeline = metadata.UndeletedTimeline(r.UID, d.UID)
	r.CreateTime = m.CreateTime
	in.Now = u.topics.Now()
	r.lacksEnds = d.Drain.SavedRecords && slices.ContainsFunc(m.Ranges, hasOpenSegment)
	if r.lacksEnds {
		r.addNote("its newest records can be missing, because the bucket has lost its last manifest")
	}
	// An earlier undelete has used the next offsets, and so may the source of a mirror.
	in.HasFinalEnds = d.Drain.KeepsOffsets() && !r.lacksEnds && isFirst && !m.Partitions.Mirror.IsReadOnly()
	if r.Plan, err = Plan(in); err != nil {
		return err
	}
	// What the open segments held is unknown, so no hole describes it.
	hasRoom := r.Plan.countEntries()+len(m.Ranges) <= metadata.MaxSegments
	if (d.Saved != metadata.SavedAll || r.lacksEnds) && hasRoom {
		in.EndsWithGap = true
		r.Plan, err = Plan(in)
	}
	return err
}

func hasOpenSegment(r manifest.Range) bool {
	return len(r.Segments) > 0 && r.Segments[len(r.Segments)-1].State == manifest.SegmentOpen
}

// findDestination returns the bucket into which an undeleted topic will adopt its objects.
func (u *Undeleter) findDestination(m *manifest.Topic) (url string, _ error) {
	p := u.topics.Policy(&metadata.Topic{Settings: m.Settings, Partitions: m.Partitions})
	switch {
	case !p.Resolved:
		return "", fmt.Errorf("its policy does not exist: run `malachi policy create %s` first: %w",
			m.Policy, storage.ErrConflict)
	case !p.Tiering:
		return "", fmt.Errorf("its policy has tiering off, or there is no bucket: %w", storage.ErrConflict)
	case u.topics.Paused():
		return "", errPaused
	}
	return u.topics.Location(p.Bucket).URL, nil
}

// remnants is what one bucket has of a deleted topic's metadata.
type remnants struct {
	url        string
	bucket     *buckets.Bucket
	final      *manifest.Topic // nil if it is missing or corrupt
	groupsTime time.Time       // of the newest group backup, or zero
	err        error
}

// remnantsTimeout limits the wait for a bucket, which the deleted topic may never have used.
const remnantsTimeout = 20 * time.Second

// searchBuckets searches all buckets of the cluster, because a tombstone names none.
func (u *Undeleter) searchBuckets(ctx context.Context, d metadata.Deletion) []remnants {
	ctx, cancel := context.WithTimeout(ctx, remnantsTimeout)
	defer cancel()
	urls := u.buckets.Claimed()
	found := make([]remnants, len(urls))
	var searches each.Group
	for i, url := range urls {
		found[i].url = url
		searches.Go(func() {
			if err := u.searchBucket(ctx, d, &found[i]); err != nil {
				found[i].err = fmt.Errorf("search bucket %s: %w", url, buckets.ToStorageError(err))
			}
		})
	}
	searches.Wait()
	return found
}

func (u *Undeleter) searchBucket(ctx context.Context, d metadata.Deletion, in *remnants) (err error) {
	if in.bucket, err = u.buckets.Get(ctx, in.url); err != nil {
		return err
	}
	// Only a state from after the deletion is known to have every trim and erasure (INV-B4).
	ref := manifest.Ref{Cluster: u.buckets.Cluster, Topic: d.UID, Version: d.FinalVersion}
	m, err := readDeletedState(ctx, in.bucket, ref, d.Saved)
	if err == nil {
		in.final = m
	} else if !errors.Is(err, objectstore.ErrNotFound) && !errors.Is(err, storage.ErrCorrupt) {
		return err
	}
	ref.Groups = true
	versions, err := manifest.Versions(ctx, in.bucket, ref)
	if err != nil || len(versions) == 0 {
		return err
	}
	ref.Version = versions[len(versions)-1]
	info, err := in.bucket.Head(ctx, ref.Key())
	in.groupsTime = cmp.Or(info.Modified, time.Unix(0, 0)) // a store may omit the time
	return err
}

// readDeletedState reads the manifest final, or else an earlier one that was written from the
// deleted topic's metadata.
func readDeletedState(
	ctx context.Context, b objectstore.Bucket, final manifest.Ref, saved metadata.Saved,
) (*manifest.Topic, error) {
	m, err := manifest.ReadTopic(ctx, b, final)
	// With SavedUnknown, an earlier tombstone manifest can have been made from an outdated state.
	if !errors.Is(err, objectstore.ErrNotFound) || saved == metadata.SavedUnknown {
		return m, err
	}
	versions, err := manifest.Versions(ctx, b, final)
	if err != nil {
		return nil, err
	}
	if n, _ := slices.BinarySearch(versions, final.Version); n > 0 {
		final.Version = versions[n-1]
		if m, err := manifest.ReadTopic(ctx, b, final); err != nil || m.State == manifest.TopicDeleting {
			return m, err
		}
	}
	return nil, objectstore.ErrNotFound
}

// selectFinalState returns a topic as it was at its deletion.
func (u *Undeleter) selectFinalState(d metadata.Deletion, found []remnants) (*manifest.Topic, error) {
	if d.Topic != nil { // its last manifest may not be written yet
		return manifests.FromTopic(u.buckets.Cluster, d.Topic), nil
	}
	var failure error
	var newest *manifest.Topic
	for _, in := range found {
		if in.final != nil && (newest == nil || in.final.MetaVersion > newest.MetaVersion) {
			newest = in.final
		}
		failure = cmp.Or(failure, in.err)
	}
	if newest != nil {
		return newest, nil
	}
	if failure != nil {
		return nil, failure
	}
	return nil, fmt.Errorf("no bucket has its last manifest, because it was not tiered, the bucket missed the "+
		"deletion, or the manifest is corrupt: %w", errOutdatedState)
}

// importUndeleted records the planned topic in the metadata.
func (u *Undeleter) importUndeleted(ctx context.Context, d metadata.Deletion, out *Undeleted) (err error) {
	t, ranges := toMetadata(out.Plan)
	t.RestoreTime = u.topics.Now()
	markForAdoption(t, ranges)
	out.Kept = describeKeptAndHeld(u.topics.CachedState(), t, out.Plan.Bytes, t.RestoreTime)
	if t.Nonce, err = u.deps.ControlPlane.NewNonce(); err != nil {
		return err
	}
	if err := u.checkDeadline(d); err != nil { // the plan can have taken long
		return err
	}
	// The deleted topic may itself borrow objects from a topic that is being purged.
	sources := append(u.listOwnSources("", manifest.Ref{}, ranges), d.UID)
	err = u.importTopic(ctx, t, ranges, &out.Restorable, sources)
	if errors.Is(err, storage.ErrTopicExists) {
		return explainTakenName(t.Name, d.UID)
	}
	if err != nil {
		return err
	}
	imported, err := u.deps.ControlPlane.ReadTopic(ctx, t.Name)
	if err != nil {
		return fmt.Errorf("read the undeleted topic: %w", err)
	}
	planned := out.Plan.State.Ranges[0]
	if r := imported.Range(planned.ID); r != nil && t.Partitions.Count > 0 {
		out.OffsetShift = r.Partition.Base - planned.Partition.Base
	}
	u.log.InfoContext(ctx, "topic undeleted", "topic", t.Name, "uid", t.UID.String(), "deleted_uid", d.UID.String(),
		"segments", out.Plan.Segments, "holes", len(out.Plan.Holes), "groups", len(out.Plan.Groups),
		"kafka_offset_shift", out.OffsetShift)
	return nil
}
