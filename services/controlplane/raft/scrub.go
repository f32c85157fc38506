package raft

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/lni/dragonboat/v4"
)

// scrubCallTimeout limits one call of the library. The caller's deadline is normally earlier.
const scrubCallTimeout = time.Hour

// TruncateLog snapshots the local replica of a group, and drops the entries before the last applied
// one. propose must apply a command, because a snapshot needs a new entry. It can be called several
// times. ctx needs a deadline.
func (h *Host) TruncateLog(ctx context.Context, shard uint64, propose func() error) error {
	index, err := h.takeSnapshot(ctx, shard, propose)
	if err != nil {
		return err
	}
	log, err := h.nh.GetLogReader(shard)
	if err != nil {
		return requestError(ctx, err, false)
	}
	for { // the library drops them after it has reported the snapshot
		if first, _ := log.GetRange(); first > index {
			return nil
		}
		if !Pause(ctx, nil) {
			return requestError(ctx, ctx.Err(), false)
		}
	}
}

// takeSnapshot returns the index of a new snapshot that includes a command of propose.
//
// The library rejects a request while it saves another snapshot. It also reports a command's result
// before it counts the entry as applied, and rejects a request in between. After a rejection, it
// may accept a request only for a later entry.
func (h *Host) takeSnapshot(ctx context.Context, shard uint64, propose func() error) (uint64, error) {
	for {
		if err := propose(); err != nil {
			return 0, err
		}
		index, err := runCall(ctx, &h.calls, scrubCallTimeout, func(ctx context.Context) (uint64, error) {
			return h.nh.SyncRequestSnapshot(ctx, shard, dragonboat.SnapshotOption{OverrideCompactionOverhead: true})
		})
		if err == nil {
			return index, nil
		}
		if !errors.Is(err, dragonboat.ErrRejected) || !Pause(ctx, nil) {
			return 0, requestError(ctx, err, false)
		}
	}
}

// ReplaceLogFiles replaces the log store's write-ahead files, which still hold dropped entries. The
// store keeps old files for reuse, and takes one for each flush. Calls must not overlap.
func (h *Host) ReplaceLogFiles(ctx context.Context) error {
	h.Reserve.SetDiscarding(true)
	defer h.Reserve.SetDiscarding(false)
	// It keeps one more file than it has write buffers, and each buffer can have a file in use.
	for range 2*logDBConfig().KVMaxWriteBufferNumber + 1 {
		if err := h.flushLog(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (h *Host) flushLog(ctx context.Context) error {
	call, leave, ok := h.calls.enter(ctx, scrubCallTimeout)
	if !ok {
		return requestError(ctx, dragonboat.ErrClosed, false)
	}
	defer leave()
	// The library has no call for a flush, but compacting a recent deletion needs one.
	if err := h.nh.RemoveData(unusedShard, 1); err != nil {
		return fmt.Errorf("flush the Raft log: %w", err)
	}
	compaction, err := h.nh.RequestCompaction(unusedShard, 1)
	if err != nil {
		return fmt.Errorf("flush the Raft log: %w", err)
	}
	select {
	case <-compaction.ResultC():
		return nil
	case <-call.Done():
		return requestError(ctx, call.Err(), false)
	}
}
