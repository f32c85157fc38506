package raft

import (
	"context"
	"errors"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/tools"

	"github.com/malachilog/malachi/services/controlplane/raft/rafttransport"
	"github.com/malachilog/malachi/services/controlplane/voters"
)

// Export writes a group's state to a directory for ImportGroup.
func (h *Host) Export(ctx context.Context, shard uint64, to string) error {
	for {
		_, err := h.nh.SyncRequestSnapshot(ctx, shard, dragonboat.SnapshotOption{Exported: true, ExportPath: to})
		// A replica that starts from a snapshot has its state shortly before it takes requests.
		if !errors.Is(err, dragonboat.ErrShardNotReady) || !Pause(ctx, err) {
			return err
		}
	}
}

// MembershipVersion returns the index of the last locally applied membership change.
func (h *Host) MembershipVersion(shard uint64) (index uint64, known bool) {
	for _, info := range h.nh.GetNodeHostInfo(dragonboat.NodeHostInfoOption{SkipLogInfo: true}).ShardInfoList {
		if info.ShardID == shard && !info.Pending {
			return info.ConfigChangeIndex, true
		}
	}
	return 0, false
}

// ImportGroup makes this broker, with a new replica number, the only member of an exported group.
// The host must be closed, and the caller must persist the number.
func (h *Host) ImportGroup(number uint32, from string) (Numbered, error) {
	replica := voters.Replica{Broker: h.id.Broker, Number: number}
	library := h.library
	library.Expert.TransportFactory = &rafttransport.Port{}
	err := tools.ImportSnapshot(library, from, map[uint64]string{replica.ID(): h.Address}, replica.ID())
	return Numbered{Number: replica.Number}, err
}
