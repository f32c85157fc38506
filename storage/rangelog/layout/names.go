// Package layout defines the file layout of a range log and the offline operations on it: verifying
// a data directory, dumping a segment and rebuilding an index. It has no state or goroutines. Only
// RemoveUnfinished and the Rebuild functions write, and the latter replace files atomically.
package layout

import (
	"errors"
	"fmt"
	"path"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

// Names within the data directory.
const (
	JournalDir  = "journal"
	SegmentsDir = "segments"
	HealSuffix  = ".heal"        // a replica that is not yet verified
	tempSuffix  = vfs.TempSuffix // a file whose index is being rebuilt
	fileSuffix  = ".seg"
)

// FileName returns the path of a segment's file. It is built from numbers only, which rules out
// path traversal (INV-R9).
func FileName(id storage.SegmentID) string { return path.Join(rangeDir(id.Range), segmentFile(id.Seq)) }

func rangeDir(r storage.RangeID) string { return path.Join(SegmentsDir, r.String()) }

func segmentFile(seq uint32) string { return fmt.Sprintf("%010d%s", seq, fileSuffix) }

// Walk calls fn for every file under segments/ whose name is a segment's. Others are left alone.
func Walk(fsys vfs.FS, fn func(storage.SegmentID)) error { return walk(fsys, fn, "") }

// RemoveUnfinished removes the copies that an interrupted repair or rebuild has left, whose records
// would outlive their segment. Neither may be in progress.
func RemoveUnfinished(fsys vfs.FS) (failed error) {
	for _, suffix := range []string{HealSuffix, tempSuffix} {
		err := walk(fsys, func(id storage.SegmentID) {
			failed = errors.Join(failed, fsys.Remove(FileName(id)+suffix))
		}, suffix)
		failed = errors.Join(failed, err)
	}
	return failed
}

// walk calls fn for every file whose name is a segment's followed by suffix.
func walk(fsys vfs.FS, fn func(storage.SegmentID), suffix string) error {
	topics, err := listDirs(fsys, SegmentsDir)
	if err != nil {
		return err
	}
	for _, topic := range topics {
		if err := walkTopicDir(fsys, topic, fn, suffix); err != nil {
			return err
		}
	}
	return nil
}

// WalkTopic is Walk for the segments of one topic. It looks at no other directory than that
// topic's.
func WalkTopic(fsys vfs.FS, topic storage.TopicUID, fn func(storage.SegmentID)) error {
	return walkTopicDir(fsys, topic.String(), fn, "")
}

func walkTopicDir(fsys vfs.FS, topic string, fn func(storage.SegmentID), suffix string) error {
	ranges, err := listDirs(fsys, path.Join(SegmentsDir, topic))
	if err != nil {
		return err
	}
	for _, r := range ranges {
		id, err := storage.ParseRangeID(topic + "/" + r)
		if err != nil {
			continue
		}
		if err := walkRangeDir(fsys, id, fn, suffix); err != nil {
			return err
		}
	}
	return nil
}

// WalkRange is Walk for the segments of one range.
func WalkRange(fsys vfs.FS, id storage.RangeID, fn func(storage.SegmentID)) error {
	return walkRangeDir(fsys, id, fn, "")
}

func walkRangeDir(fsys vfs.FS, id storage.RangeID, fn func(storage.SegmentID), suffix string) error {
	files, err := fsys.List(rangeDir(id))
	if err != nil && !vfs.IsNotExist(err) {
		return fmt.Errorf("list %s: %w", id, err)
	}
	for _, f := range files {
		name, found := strings.CutSuffix(f.Name, suffix)
		if seq, ok := parseFileName(name); found && ok && !f.Dir {
			fn(storage.SegmentID{Range: id, Seq: seq})
		}
	}
	return nil
}

func parseFileName(name string) (seq uint32, ok bool) {
	n, err := strconv.ParseUint(strings.TrimSuffix(name, fileSuffix), 10, 32)
	return uint32(n), err == nil && name == segmentFile(uint32(n))
}

func listDirs(fsys vfs.FS, name string) ([]string, error) {
	entries, err := fsys.List(name)
	if vfs.IsNotExist(err) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("list %s: %w", name, err)
	}
	var out []string
	for _, e := range entries {
		if e.Dir {
			out = append(out, e.Name)
		}
	}
	return out, nil
}
