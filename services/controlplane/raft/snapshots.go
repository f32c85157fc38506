package raft

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"

	"github.com/lni/dragonboat/v4"

	"github.com/malachilog/malachi/storage"
)

// RefreshMovedSnapshot takes a new snapshot if the directory or hostname has changed since the last
// one. Dragonboat stores absolute snapshot paths and crashes if one is missing. storage.ErrConflict
// means that the group needs a new entry first, which its next leader will write.
func (h *Host) RefreshMovedSnapshot(ctx context.Context, shard uint64) error {
	for {
		if h.MovedSnapshotPath(shard) == "" {
			return nil
		}
		_, err := h.nh.SyncRequestSnapshot(ctx, shard, dragonboat.SnapshotOption{})
		if errors.Is(err, dragonboat.ErrRejected) {
			return fmt.Errorf("group %s: cannot snapshot after the directory moved: %w",
				GroupName(shard), storage.ErrConflict)
		}
		if err != nil && !Pause(ctx, err) {
			return fmt.Errorf("group %s: cannot snapshot after the directory moved: %w: %w",
				GroupName(shard), storage.ErrUnavailable, err)
		}
	}
}

// MovedSnapshotPath returns the path of a group's last snapshot if it is outside this directory, or
// "".
func (h *Host) MovedSnapshotPath(shard uint64) string {
	log, err := h.nh.GetLogReader(shard)
	if err != nil {
		return ""
	}
	last := log.Snapshot()
	if last.Filepath == "" {
		return ""
	}
	defer func() { _ = last.Unref() }()
	dir, err := filepath.Abs(h.cfg.Dir)
	if err == nil && strings.HasPrefix(last.Filepath, filepath.Join(dir, h.Hostname)+string(filepath.Separator)) {
		return ""
	}
	return last.Filepath
}
