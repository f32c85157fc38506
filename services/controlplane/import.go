package controlplane

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

const (
	// importBytes is about how much one command of an import carries.
	importBytes = metadata.MaxCommandBytes / 2
	// segmentBytes is about what a segment's record takes beside its bucket's URL.
	segmentBytes = 256
	// positionBytes is about what a position of a group takes.
	positionBytes = 64
)

// ImportTopic brings a topic back: t as it will be, and its ranges with their segments. It is found by its name once all of it is durable. The same nonce
// again goes on where it was broken off. Errors: storage.ErrTopicExists (name or uid are taken), storage.ErrConflict (it was deleted here, or another import was
// begun), storage.ErrInvalid, storage.ErrTooLarge, storage.ErrUnavailable, storage.ErrOutcomeUnknown, storage.ErrDiskFull.
//
// Its consumer groups come with it, so that nobody can join one before it stands where it stood. One that cannot come keeps no topic away: refused is told of it.
func (c Topics) ImportTopic(ctx context.Context, t *metadata.Topic, ranges []*metadata.Range, groups []metadata.GroupChange, refused func(group string, why error)) (*metadata.Topic, error) {
	err := c.checkDiskSpace()
	if err == nil {
		err = c.importAll(ctx, t, ranges)
	}
	if err == nil {
		err = c.importGroups(ctx, t.Name, groups, refused)
	}
	if err != nil {
		return nil, fmt.Errorf("import topic %.250q: %w", t.Name, err)
	}
	got, err := c.claimName(ctx, t.Name, t.Nonce, &metadata.FinishImport{TopicName: t.Name, Topic: t.UID, Nonce: t.Nonce})
	if err != nil {
		return nil, fmt.Errorf("import topic %.250q: %w", t.Name, err)
	}
	return got, nil
}

func (c Topics) importAll(ctx context.Context, t *metadata.Topic, ranges []*metadata.Range) error {
	bare := make([]*metadata.Range, len(ranges))
	for i, r := range ranges {
		b := *r
		b.Closed = nil
		bare[i] = &b
	}
	if err := c.core.applyCommand(ctx, t.Name, &metadata.ImportTopic{Topic: t, Ranges: bare}); err != nil {
		return err
	}
	for _, r := range ranges {
		for have := 0; have < len(r.Closed); {
			n, size := 0, 0
			for have+n < len(r.Closed) && (n == 0 || size < importBytes) {
				size += segmentBytes
				if o := r.Closed[have+n].Object; o != nil {
					size += len(o.Bucket)
				}
				n++
			}
			cmd := &metadata.ImportSegments{TopicName: t.Name, Topic: t.UID, Range: r.ID, Have: have, Segments: r.Closed[have : have+n]}
			if err := c.core.applyCommand(ctx, t.Name, cmd); err != nil {
				return fmt.Errorf("%d of %d segments of range %s: %w", have, len(r.Closed), r.ID, err)
			}
			have += n
		}
	}
	return nil
}

// importGroups brings consumer groups into a topic that is being imported.
func (c Topics) importGroups(ctx context.Context, name string, groups []metadata.GroupChange, refused func(string, error)) error {
	for len(groups) > 0 {
		n, size := 0, 0
		for n < len(groups) && (n == 0 || size < importBytes) {
			size += segmentBytes + len(groups[n].Start)*positionBytes
			n++
		}
		r, err := c.core.findShard(name)
		if err != nil {
			return err
		}
		res, err := c.core.proposeVnode(ctx, r, &metadata.ChangeGroups{Changes: groups[:n]}, storage.RangeID{})
		if err == nil {
			err = commandError(res)
		}
		low := (*LevelError)(nil)
		if err != nil && !errors.As(err, &low) {
			return fmt.Errorf("consumer groups: %w", err)
		}
		for i, g := range groups[:n] {
			if err == nil && i < len(res.Groups) {
				if why := commandError(metadata.Result{Outcome: res.Groups[i].Outcome, Detail: res.Groups[i].Detail}); why != nil {
					refused(g.Group, why)
				}
			} else {
				refused(g.Group, err)
			}
		}
		groups = groups[n:]
	}
	return nil
}
