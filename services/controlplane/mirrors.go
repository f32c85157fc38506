package controlplane

import (
	"context"
	"encoding/binary"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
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
