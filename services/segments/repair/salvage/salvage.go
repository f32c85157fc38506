// Package salvage keeps what the cluster has lost and this broker still has (INV-F4, INV-N1).
//
// A recovery can record records as lost that another survivor holds, and it can miss whole ranges
// and topics (omitted.go). A quorum with a broker that went back in time loses committed data
// without recording that (rollback.go). A Keeper copies such replicas to the salvage directory
// before anything truncates or deletes them. Lost metadata is saved there too. A broker never
// deletes from that directory: the operator runs `malachi cluster salvage`, or removes it.
//
// A file appears there atomically, and is durable before its source changes. The package starts no
// goroutines.
package salvage

import (
	"errors"
	"fmt"
	"log/slog"
	"path"
	"strconv"
	"strings"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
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
	Self   storage.BrokerID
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
			return fmt.Errorf("it holds records of the topic that the cluster has lost. %s: %w",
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
		d.Logger.Warn("saved data that the cluster has lost", "file", name, "advice", d.Advise())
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
