package controlplane

import (
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const (
	// importBytes is the approximate size of one import command.
	importBytes = metadata.MaxCommandBytes / 2
	// segmentBytes is the approximate size of a segment's metadata, without its bucket URL.
	segmentBytes = 256
	// positionBytes is the approximate size of a consumer group position.
	positionBytes = 64
)

// ImportTopic restores a topic with its ranges and segments. Its name becomes visible once
// everything is durable. A retry with the same nonce resumes the import. Errors:
// storage.ErrTopicExists (the name or uid is taken), storage.ErrConflict (it was deleted here, or
// another import has started), storage.ErrInvalid, storage.ErrTooLarge, storage.ErrUnavailable,
// storage.ErrOutcomeUnknown, storage.ErrDiskFull.
//
// Consumer groups are imported first, so that no consumer joins before the positions are restored.
// A rejected group is reported to refused and does not fail the import.
//
// sources are the topics in this cluster's buckets from which t is made. If one of them has been
// purged, the import fails with storage.ErrConflict.
func (c Topics) ImportTopic(
	ctx context.Context, t *metadata.Topic, ranges []*metadata.Range, groups []metadata.GroupChange,
	refused func(group string, why error), sources ...storage.TopicUID,
) (*metadata.Topic, error) {
	err := c.checkDiskSpace()
	if err == nil {
		err = c.importAll(ctx, t, ranges)
	}
	if err == nil {
		err = c.importGroups(ctx, t.Name, groups, refused)
	}
	if err == nil {
		err = ConsumerGroups(c).restoreMemberships(ctx, groups)
	}
	if err == nil {
		err = c.checkNotPurged(ctx, t, sources)
	}
	if err != nil {
		return nil, fmt.Errorf("import topic %.250q: %w", t.Name, err)
	}
	got, err := c.claimName(ctx, t.Name, t.Nonce, t.Replaces, &metadata.FinishImport{
		TopicName: t.Name, Topic: t.UID, Nonce: t.Nonce,
	})
	if err != nil {
		return nil, fmt.Errorf("import topic %.250q: %w", t.Name, err)
	}
	return got, nil
}

// AbortImport discards the unfinished import t. Errors: storage.ErrConflict (it has finished, or
// another has replaced it), storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Topics) AbortImport(ctx context.Context, t *metadata.Topic) error {
	cmd := &metadata.FinishImport{TopicName: t.Name, Topic: t.UID, Nonce: t.Nonce, Abort: true}
	if err := c.core.applyCommand(ctx, t.Name, cmd); err != nil {
		return fmt.Errorf("discard the import of topic %.250q: %w", t.Name, err)
	}
	return nil
}

func (c Topics) importAll(ctx context.Context, t *metadata.Topic, ranges []*metadata.Range) error {
	bare := make([]*metadata.Range, len(ranges))
	for i, r := range ranges {
		b := *r
		b.Sealed = nil
		bare[i] = &b
	}
	held := *t
	held.Hold.PolicyVersion = c.initialHold(t.Settings).PolicyVersion
	if err := c.core.applyCommand(ctx, t.Name, &metadata.ImportTopic{Topic: &held, Ranges: bare}); err != nil {
		return err
	}
	for _, r := range ranges {
		for have := 0; have < len(r.Sealed); {
			n, size := 0, 0
			for have+n < len(r.Sealed) && (n == 0 || size < importBytes) {
				size += segmentBytes
				if at := r.Sealed[have+n].Location(); at != nil {
					size += len(at.Bucket)
				}
				n++
			}
			cmd := &metadata.ImportSegments{
				TopicName: t.Name, Topic: t.UID, Range: r.ID, Have: have, Segments: r.Sealed[have : have+n],
			}
			if err := c.core.applyCommand(ctx, t.Name, cmd); err != nil {
				return fmt.Errorf("%d of %d segments of range %s: %w", have, len(r.Sealed), r.ID, err)
			}
			have += n
		}
	}
	return nil
}

// importGroups brings consumer groups into a topic that is being imported.
func (c Topics) importGroups(
	ctx context.Context, name string, groups []metadata.GroupChange, refused func(string, error),
) error {
	for len(groups) > 0 {
		n, size := 0, 0
		for n < len(groups) && size < importBytes {
			size += segmentBytes + len(groups[n].Group) + len(groups[n].Start)*positionBytes
			size += len(groups[n].Offsets)*positionBytes + groups[n].Offsets.CountMetadata()
			n++
		}
		res, err := c.core.applyRangeCommand(ctx, name, &metadata.ChangeGroups{Changes: groups[:n]}, storage.RangeID{})
		if err == nil && len(res.Groups) != n {
			err = fmt.Errorf("%d results of %d changes: %w", len(res.Groups), n, storage.ErrCorrupt)
		}
		if err != nil {
			return fmt.Errorf("consumer groups: %w", err)
		}
		for i, g := range groups[:n] {
			result := metadata.Result{Outcome: res.Groups[i].Outcome, Detail: res.Groups[i].Detail}
			if why := commandError(result); why != nil {
				refused(g.Group, why)
			}
		}
		groups = groups[n:]
	}
	return nil
}

// checkNotPurged discards an import whose source has been purged.
//
// The import has recorded its segments before this read, and a sweep reads the purges before the
// borrowed objects. So either the sweep keeps the objects, or this read finds the purge (INV-B7).
func (c Topics) checkNotPurged(ctx context.Context, t *metadata.Topic, sources []storage.TopicUID) error {
	all, err := c.core.ReadAll(ctx)
	if err != nil {
		return err
	}
	for _, d := range all.ListDeletions() {
		if d.Grace.Purged && slices.Contains(sources, d.UID) {
			_ = c.AbortImport(ctx, t) // otherwise the next sweep discards it
			return fmt.Errorf(
				"its source has been purged: restore it from a copy of the bucket: %w",
				storage.ErrConflict,
			)
		}
	}
	return nil
}
