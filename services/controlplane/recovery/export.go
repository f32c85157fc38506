package recovery

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/storage"
)

// A recovered group is exported and then imported under this broker's next replica number, as its
// only member. If lost brokers return with their old directories, they address the old replica, so
// the two histories never mix.
//
// A group that has lost all voters goes through this step first, from the state applied here as a
// follower. Otherwise an empty stand-in could win the election, in which a non-voting replica
// cannot run.

func (s *survivor) exportDir(group string) string {
	return filepath.Join(s.cfg.Dir, "exported", group)
}

// mustRecoverAsFollower reports whether no voter of a group is left, and this broker is to recover
// it.
func (s *survivor) mustRecoverAsFollower(shard uint64) (bool, error) {
	votes, left, err := s.listVoters(shard)
	return left == 0 && s.chooseRecoverer(votes) == s.cfg.ID.Broker, err
}

// exportGroups exports the selected groups and returns their names.
func (s *survivor) exportGroups(
	ctx context.Context, toBe func(shard uint64) (bool, error),
) (names []string, err error) {
	for _, r := range s.listReplicas() {
		if is, err := toBe(r.Shard); err != nil {
			return nil, err
		} else if !is {
			continue
		}
		name := raft.GroupName(r.Shard)
		if err := os.MkdirAll(s.exportDir(name), 0o750); err != nil {
			return nil, fmt.Errorf("export group %s: %w", name, err)
		}
		if err := s.exportGroup(ctx, r.Shard, s.exportDir(name)); err != nil {
			return nil, fmt.Errorf("export group %s: %w", name, err)
		}
		names = append(names, name)
	}
	return names, nil
}

// exportGroup writes the state of a group, once this broker has applied all that it knows to be
// committed.
func (s *survivor) exportGroup(ctx context.Context, shard uint64, to string) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	log, err := s.node.Host().Committed(shard)
	if err != nil {
		return err
	}
	for !s.hasApplied(shard, log) {
		if !raft.Pause(ctx, storage.ErrUnavailable) {
			return fmt.Errorf("its log is not applied: %w: %w", storage.ErrUnavailable, ctx.Err())
		}
	}
	return s.node.Host().Export(ctx, shard, to)
}

func (s *survivor) hasApplied(shard uint64, log raft.Committed) bool {
	i := slices.IndexFunc(s.node.Replicas(), func(r raft.LocalReplica) bool { return r.Shard == shard })
	change, known := s.node.Host().MembershipVersion(shard)
	return known && i >= 0 && change >= log.Version && s.node.Replicas()[i].Applied >= log.Command
}

// importGroups makes this broker the only member of exported groups. Its host is closed.
func (s *survivor) importGroups(names []string) error {
	h := s.node.Host()
	next := map[uint64]raft.Numbered{}
	for _, r := range s.node.Replicas() {
		name := raft.GroupName(r.Shard)
		found, err := filepath.Glob(filepath.Join(s.exportDir(name), "*"))
		if err != nil || len(found) != 1 {
			continue // it was not exported
		}
		if next[r.Shard], err = h.ImportGroup(r.Shard, found[0]); err != nil {
			return fmt.Errorf("import group %s: %w", name, err)
		}
	}
	if len(next) != len(names) {
		return fmt.Errorf("only %d of %d groups were exported completely", len(next), len(names))
	}
	if err := h.Numbers.Put(next); err != nil {
		return err
	}
	return os.RemoveAll(filepath.Join(s.cfg.Dir, "exported"))
}
