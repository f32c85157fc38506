// Package salvage keeps what a cluster recovery left out and this broker still has (INV-F4).
//
// A recovery can record records as lost that another survivor holds, and it can miss whole ranges
// and topics. A Keeper copies such replicas to the salvage directory before anything truncates or
// deletes them. Metadata that is newer than the recovered state is saved there too. A broker never
// deletes from that directory: the operator runs `malachi cluster salvage`, or removes it.
//
// A file appears there atomically, and is durable before its source changes. The package starts no
// goroutines.
package salvage

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path"
	"strconv"
	"strings"

	"golang.org/x/sync/singleflight"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
)

// DirName is the name of the salvage directory within the data directory.
const DirName = "salvage"

// Prefixes of the metadata files, which hold the JSON of the corresponding List response.
const (
	PoliciesFile = "policies-"
	UsersFile    = "users-"
	TopicsFile   = "topics-"
)

// SchemasSuffix marks a schema registry, in the format of its backups.
const SchemasSuffix = ".schemas"

// nameSegmentFile names the copy of a replica whose records are omitted from an offset on.
func nameSegmentFile(id storage.SegmentID, from storage.Offset) string {
	return fmt.Sprintf("%s-from-%d.seg", strings.ReplaceAll(id.String(), "/", "-"), from)
}

// ParseSegmentFile returns the first offset that the cluster lacks, if name is that of a segment
// file.
func ParseSegmentFile(name string) (from storage.Offset, ok bool) {
	_, rest, _ := strings.Cut(name, "-from-")
	digits, ok := strings.CutSuffix(rest, ".seg")
	n, err := strconv.ParseUint(digits, 10, 63)
	return storage.Offset(n), ok && err == nil
}

// Dir is the salvage directory of a broker. It exists only if something was saved.
type Dir struct {
	FS vfs.FS // of the data directory
	// Path is its absolute path, for messages.
	Path   string
	Logger *slog.Logger
}

// Advise names the commands that restore the directory's content or discard it. It returns "" if
// there is none.
func (d Dir) Advise() string {
	if entries, _ := d.FS.List(DirName); len(entries) == 0 {
		return ""
	}
	return fmt.Sprintf("On that broker's machine, restore it with `malachi cluster salvage %[1]s`. "+
		"Afterwards, or to discard it permanently, run `malachi maintenance delete %[1]s`.", quotePath(d.Path))
}

// CheckAbsent returns storage.ErrConflict if the directory has records of a topic. It compares the
// name too, because a salvage creates a missing topic with a new UID.
func (d Dir) CheckAbsent(t *metadata.Topic) error {
	entries, err := d.FS.List(DirName)
	if err != nil && !vfs.IsNotExist(err) {
		return fmt.Errorf("list %s: %w", d.Path, err)
	}
	for _, e := range entries {
		if strings.HasPrefix(e.Name, t.UID.String()) || d.readTopicName(e.Name) == t.Name {
			return fmt.Errorf("it holds records of the topic that a cluster recovery left out. %s: %w",
				strings.TrimSuffix(d.Advise(), "."), storage.ErrConflict)
		}
	}
	return nil
}

// readTopicName returns "" unless the file has a readable segment header.
func (d Dir) readTopicName(file string) string {
	f, err := d.FS.Open(path.Join(DirName, file))
	if err != nil {
		return ""
	}
	defer func() { _ = f.Close() }() // it is only read
	h, _, _ := segment.ReadHeader(f)
	return h.Topic
}

func quotePath(p string) string {
	if strings.ContainsAny(p, " \t\n\"'\\$&;|<>()*?[]{}!#`") {
		return "'" + strings.ReplaceAll(p, "'", `'\''`) + "'"
	}
	return p
}

// SaveMetadata durably saves a List response under one of the prefixes and a unique suffix.
func (d Dir) SaveMetadata(prefix, suffix string, list proto.Message) error {
	text, err := protojson.MarshalOptions{Multiline: true}.Marshal(list)
	if err != nil {
		return fmt.Errorf("save metadata: %w", err)
	}
	return d.Save(prefix+suffix+".json", text)
}

// Save durably saves a file, unless it exists.
func (d Dir) Save(name string, content []byte) error {
	return d.saveFile(name, func(f vfs.File) error {
		_, err := f.WriteAt(content, 0)
		return err
	})
}

// saveFile creates a file unless it exists.
func (d Dir) saveFile(name string, fill func(vfs.File) error) error {
	target := path.Join(DirName, name)
	if _, err := d.FS.Stat(target); vfs.IsNotExist(err) {
		if err := d.writeFile(target, fill); err != nil {
			return fmt.Errorf("save %s: %w", target, err)
		}
		d.Logger.Warn("saved data that a cluster recovery left out", "file", name, "advice", d.Advise())
	} else if err != nil {
		return fmt.Errorf("save %s: %w", target, err)
	}
	// Also for an existing file, because an earlier call may have failed here.
	return errors.Join(d.FS.SyncDir(DirName), d.FS.SyncDir("."))
}

func (d Dir) writeFile(target string, fill func(vfs.File) error) error {
	if err := d.FS.MkdirAll(DirName); err != nil {
		return err
	}
	return vfs.Replace(d.FS, target, fill)
}

// ControlPlane reads the metadata.
type ControlPlane interface {
	CachedTopicByUID(storage.TopicUID) (*metadata.Topic, bool)
	ReadAll(context.Context) (*metadata.Catalog, error)
}

// Store reads this broker's replicas, as *rangelog.Store does.
type Store interface {
	Info(storage.SegmentID) (rangelog.Info, error)
	ReadRaw(id storage.SegmentID, pos int64, n int) (data []byte, total int64, err error)
}

// Keeper saves the local replicas whose records the cluster lacks. It is safe for concurrent use.
type Keeper struct {
	Dir          Dir
	ControlPlane ControlPlane
	Store        Store
	// Drop deletes a local replica.
	Drop func(context.Context, storage.SegmentID) error

	copies singleflight.Group
}

// Protect saves a replica if it has records that a recovery declared lost. Call it after deciding
// to truncate, replace or delete the replica, and do so only if it returns nil.
func (k *Keeper) Protect(id storage.SegmentID) error {
	t, ok := k.ControlPlane.CachedTopicByUID(id.Range.Topic)
	if !ok || t.Range(id.Range) == nil || isDescribed(t, id) {
		return nil
	}
	held, err := k.inspectReplica(id)
	if from, omitted := findOmitted(t, held); err == nil && omitted {
		return k.saveReplica(held, from)
	}
	return err
}

// Collect saves those of the local replicas that have records which the cluster lacks. It deletes a
// saved replica if the cluster has none of its records, so that each record is offered only once.
func (k *Keeper) Collect(ctx context.Context, ids []storage.SegmentID) (err error) {
	var suspects []rangelog.Info
	for _, id := range ids {
		t, _ := k.ControlPlane.CachedTopicByUID(id.Range.Topic)
		if isDescribed(t, id) {
			continue
		}
		held, infoErr := k.inspectReplica(id)
		err = errors.Join(err, infoErr)
		if _, omitted := findOmitted(t, held); omitted {
			suspects = append(suspects, held)
		}
	}
	if len(suspects) == 0 {
		return err
	}
	// A segment is in the metadata before it has records, so this later read includes it.
	all, readErr := k.ControlPlane.ReadAll(ctx)
	if readErr != nil {
		return errors.Join(err, readErr)
	}
	for _, held := range suspects {
		t, deleted := all.FindTopic(held.ID.Range.Topic)
		from, omitted := findOmitted(t, held)
		if deleted || !omitted {
			continue
		}
		failed := k.saveReplica(held, from)
		if failed == nil && from == held.Base {
			failed = k.Drop(ctx, held.ID)
		}
		err = errors.Join(err, failed)
	}
	return err
}

// inspectReplica returns an empty replica for one that is missing, or whose extent is unreadable.
func (k *Keeper) inspectReplica(id storage.SegmentID) (rangelog.Info, error) {
	held, err := k.Store.Info(id)
	if errors.Is(err, storage.ErrUnknownSegment) || errors.Is(err, storage.ErrCorrupt) {
		return rangelog.Info{}, nil
	}
	return held, err
}

// copyBytes is the size of one read of a replica.
const copyBytes = 1 << 20

func (k *Keeper) saveReplica(held rangelog.Info, from storage.Offset) error {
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
	name := nameSegmentFile(held.ID, from)
	_, err, _ = k.copies.Do(name, func() (any, error) { return nil, k.Dir.saveFile(name, fill) })
	return err
}
