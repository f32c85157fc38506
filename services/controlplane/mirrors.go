package controlplane

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/quota"
	"github.com/malachilog/malachi/storage"
)

// PromoteMirror makes a mirror an ordinary topic, and returns it. Its copied ranges may still be
// sealing. It is idempotent. Errors: storage.ErrTopicNotFound, storage.ErrConflict,
// storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Topics) PromoteMirror(ctx context.Context, topic *metadata.Topic, isSourceLost bool) (*metadata.Topic, error) {
	cmd := &metadata.PromoteMirror{Name: topic.Name, UID: topic.UID, Time: c.core.now()}
	if isSourceLost {
		random, err := c.core.NewNonce()
		if err != nil {
			return nil, err
		}
		cmd.LostTimeline = storage.Timeline(binary.LittleEndian.Uint64(random[:]) | 1)
	}
	t, err := c.changeTopic(ctx, topic.Name, cmd)
	if err != nil {
		return nil, fmt.Errorf("promote topic %s: %w", topic.Name, err)
	}
	return t, nil
}

// CheckNewMirror returns the error that CreateTopic would return for a mirror. It reserves nothing.
func (c Topics) CheckNewMirror(ctx context.Context, n NewTopic) error {
	if _, err := c.planTopic(ctx, n); err != nil {
		return err
	}
	view, holder, err := c.core.readTopic(ctx, n.Name)
	switch {
	case holder != nil:
		return storage.ErrTopicExists
	case !errors.Is(err, storage.ErrTopicNotFound):
		return err
	}
	if err := view.CheckUnusedOffsets(n.Name); err != nil && !n.ReuseOffsets {
		return err
	}
	_, err = c.core.quota.Apply(ctx, c.core, quota.Change{Topic: n.Name, Initial: n.Partitions},
		func() (*metadata.Topic, error) { return nil, nil })
	return err
}
