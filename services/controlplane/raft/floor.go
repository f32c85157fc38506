package raft

import (
	"context"
	"time"

	"github.com/malachilog/malachi/internal/pause"
)

// floorSyncInterval is how far the floor can lag behind the log after a power loss.
const floorSyncInterval = time.Second

const floorWarning = "failed to record the position of the Raft log, so damage to its newest entries may go undetected"

// SyncFloor keeps the floor of the log store durable until ctx is done.
func (h *Host) SyncFloor(ctx context.Context) {
	var warnings pause.Limiter
	for pause.For(ctx, floorSyncInterval) == nil {
		if err := h.floor.Sync(); err != nil && warnings.AllowFor(floorWarning, "", repeatAfter) {
			h.log.WarnContext(ctx, floorWarning, "err", err)
		}
	}
}

// Floor returns how far the log store is durable, for Identity.Floor. The host may be closed.
func (h *Host) Floor() string { return h.floor.Floor().String() }
