package salvage

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"golang.org/x/sync/singleflight"

	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/commitnotes"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
)

// ControlPlane reads the metadata.
type ControlPlane interface {
	CachedTopicByUID(storage.TopicUID) (*metadata.Topic, bool)
	ReadAll(context.Context) (*metadata.Catalog, error)
}

// Store reads this broker's replicas, as *rangelog.Store does.
type Store interface {
	Info(storage.SegmentID) (rangelog.Info, error)
	IsLive(storage.SegmentID) bool
	ListTopic(storage.TopicUID) ([]storage.SegmentID, error)
	ReadRaw(id storage.SegmentID, pos int64, n int) (data []byte, total int64, err error)
}

// Keeper saves the local replicas whose records the cluster lacks. It is safe for concurrent use.
type Keeper struct {
	Dir          Dir
	ControlPlane ControlPlane
	Store        Store
	// FindNote is commitnotes.File.Find.
	FindNote func(commitnotes.Key) commitnotes.Note
	// DiscardIndex discards what this broker has derived from the records of a replica.
	DiscardIndex func(storage.SegmentID)
	// Drop deletes a local replica.
	Drop func(context.Context, storage.SegmentID) error

	copies singleflight.Group
}

// loss is the part of a replica that the cluster lacks. It can be empty.
type loss struct {
	from storage.Offset
	// suspects had the records, so one of them went back in time. It is nil after a recovery, and
	// if the replica has no note.
	suspects []storage.BrokerID
}

// findLoss compares a replica with its topic, which may be nil. If the topic lacks the replica's
// range or segment, the result is valid only if the topic was read after the replica was found.
func (k *Keeper) findLoss(t *metadata.Topic, held rangelog.Info) (_ loss, found bool) {
	note := k.FindNote(commitnotes.Key{ID: held.ID, Created: held.Created})
	if from, omitted := findOmitted(t, held); omitted {
		// A rollback also loses whole ranges and topics. It is known by then, from the Raft log.
		if k.Dir.ListSuspects() != nil {
			return loss{from, note.Holders}, true
		}
		return loss{from: from}, true
	}
	if from, lost := findRolledBack(t, held, note.End); lost {
		return loss{from, note.Holders}, true
	}
	if isUnrecorded(t, held) {
		return loss{held.Base, note.Holders}, true
	}
	return loss{}, false
}

// Protect saves a replica if it has records that the cluster has lost. Call it after deciding to
// truncate, replace or delete the replica, and do so only if it returns nil.
func (k *Keeper) Protect(id storage.SegmentID) error {
	t, ok := k.ControlPlane.CachedTopicByUID(id.Range.Topic)
	if !ok || t.Range(id.Range) == nil || t.State != metadata.TopicActive {
		return nil
	}
	held, err := k.inspectReplica(t, id)
	if err != nil {
		return err
	}
	lost, found := k.findLoss(t, held)
	if hasUnknownSeal(t, held) && (found || k.Dir.ListSuspects() != nil) {
		// A broker went back in time, so the seal may have cut any of these records.
		lost.from, found = held.Base, true
	}
	if !found {
		return nil
	}
	return k.saveReplica(held, lost)
}

// Collect saves those of the local replicas that have records which the cluster lacks. It deletes a
// saved replica if the cluster has none of its records, so that each record is offered only once.
func (k *Keeper) Collect(ctx context.Context, ids []storage.SegmentID) (err error) {
	var suspects []rangelog.Info
	for _, id := range ids {
		t, _ := k.ControlPlane.CachedTopicByUID(id.Range.Topic)
		// Opening every sealed file would be slow. The scrubber compares those with the metadata,
		// and their repair calls Protect.
		if isDescribed(t, id) && !isOpen(t, id) && !k.Store.IsLive(id) {
			continue
		}
		held, infoErr := k.inspectReplica(t, id)
		err = errors.Join(err, infoErr)
		if _, found := k.findLoss(t, held); found {
			suspects = append(suspects, held)
		}
	}
	if len(suspects) == 0 {
		return err
	}
	// A segment is in the metadata before it has replicas, so this later read includes it.
	all, readErr := k.ControlPlane.ReadAll(ctx)
	if readErr != nil {
		return errors.Join(err, readErr)
	}
	for _, held := range suspects {
		t, deleted := all.FindTopic(held.ID.Range.Topic)
		lost, found := k.findLoss(t, held)
		if deleted || !found {
			continue
		}
		failed := k.saveReplica(held, lost)
		if failed == nil && lost.from == held.Base {
			failed = k.Drop(ctx, held.ID)
		}
		err = errors.Join(err, failed)
	}
	return err
}

// CheckAbsent is Dir.CheckAbsent, but also covers the replicas that have yet to be saved. It
// returns storage.ErrUnavailable if there is one.
func (k *Keeper) CheckAbsent(topic *metadata.Topic) error {
	ids, err := k.Store.ListTopic(topic.UID)
	if err != nil {
		return fmt.Errorf("list the replicas of topic %s: %w", topic.Name, err)
	}
	var pending error
	t, isKnown := k.ControlPlane.CachedTopicByUID(topic.UID)
	for _, id := range ids {
		held, err := k.inspectReplica(t, id)
		if err != nil {
			return err
		}
		if _, found := k.findLoss(t, held); found && isKnown {
			pending = fmt.Errorf("its replica %s still has records that the cluster has lost: %w",
				id, storage.ErrUnavailable)
		}
	}
	// The directory comes last, because a replica moves there.
	return cmp.Or(k.Dir.CheckAbsent(topic), pending)
}

// inspectReplica returns an empty replica for one that is missing, or whose extent is unreadable.
func (k *Keeper) inspectReplica(t *metadata.Topic, id storage.SegmentID) (rangelog.Info, error) {
	held, err := k.Store.Info(id)
	// A bad sector must not block the repair or deletion of an ordinary replica.
	isUnreadable := err != nil && isDescribed(t, id) && !errors.Is(err, storage.ErrOverloaded)
	if isUnreadable || errors.Is(err, storage.ErrUnknownSegment) || errors.Is(err, storage.ErrCorrupt) {
		return rangelog.Info{}, nil
	}
	return held, err
}

// copyBytes is the size of one read of a replica.
const copyBytes = 1 << 20

func (k *Keeper) saveReplica(held rangelog.Info, lost loss) error {
	if !held.End.Holds(lost.from) {
		return nil
	}
	if held.Written < held.End && held.Damaged == nil {
		return fmt.Errorf("save replica %s: its journal is not applied yet: %w", held.ID, storage.ErrUnavailable)
	}
	start, _, err := k.Store.ReadRaw(held.ID, 0, int(min(copyBytes, held.Bytes)))
	if err != nil {
		return fmt.Errorf("save replica %s: %w", held.ID, err)
	}
	// The topics have the records of acknowledged transactions. Other staged ones may be aborted.
	if h, _, err := segment.ParseHeader(start); err == nil && h.Topic == transaction.StagingTopic {
		return nil
	}
	k.DiscardIndex(held.ID) // other records can get these offsets
	if err := k.Dir.SaveSuspects(lost.suspects); err != nil {
		return err
	}
	fill := func(f vfs.File) error {
		for pos := int64(0); pos < held.Bytes; pos += copyBytes {
			data, _, err := k.Store.ReadRaw(held.ID, pos, int(min(copyBytes, held.Bytes-pos)))
			if err == nil {
				_, err = f.WriteAt(data, pos)
			}
			if err != nil {
				return err
			}
		}
		return nil
	}
	name := nameSegmentFile(held.ID, lost.from)
	_, err, _ = k.copies.Do(name, func() (any, error) { return nil, k.Dir.saveFile(name, fill) })
	return err
}
