// Package logstore detects damage to the files of the Raft library: its log store, which is a
// Pebble database, and its snapshots.
//
// Pebble takes any invalid record in its newest write-ahead file or its manifest for the end of
// that file, and then deletes the evidence. The library panics on other damage. Check therefore
// reads the files before the library opens them, and a Floor outside the store distinguishes a torn
// write from the loss of an fsynced write. FORMAT.md has the rules.
//
// The package starts no goroutine that outlives a call. Only a FloorWriter writes.
package logstore

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"path"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble/record"

	"github.com/malachilog/malachi/storage/vfs"
)

const (
	storeDir    = "logdb-0"
	currentFile = "CURRENT" // names the manifest
)

var (
	castagnoli = crc32.MakeTable(crc32.Castagnoli)

	errChecksum = errors.New("its checksum is wrong")
	errMissing  = errors.New("the file is missing")
)

// Check verifies the log store under dir, which is the library's directory for one cluster, and
// returns the store's replicas. The store must not be open. It may be missing if no floor demands
// it. An error names the file that is damaged or unreadable.
func Check(files vfs.FS, dir string, floors ...Floor) ([]Replica, error) {
	store := path.Join(dir, storeDir)
	entries, err := files.List(store)
	if err != nil && !vfs.IsNotExist(err) {
		return nil, inFile(store, err)
	}
	var numbers []uint64
	for _, e := range entries {
		if number, ok := parseWALName(e.Name); ok {
			numbers = append(numbers, number)
		}
	}
	slices.Sort(numbers)
	current, err := readFile(files, path.Join(store, currentFile))
	wasWritten := len(numbers) > 0 || slices.ContainsFunc(floors, func(f Floor) bool { return f.Bytes > 0 })
	if vfs.IsNotExist(err) && !wasWritten {
		return nil, nil // the first start ended before it had created the store
	}
	if err != nil {
		return nil, inFile(path.Join(store, currentFile), err)
	}
	manifest := strings.TrimSuffix(string(current), "\n")
	if !slices.ContainsFunc(entries, func(e vfs.DirEntry) bool { return e.Name == manifest }) {
		return nil, inFile(path.Join(store, currentFile), fmt.Errorf("it names %.40q, which is missing", manifest))
	}
	if err := checkWALs(files, store, manifest, numbers, floors); err != nil {
		return nil, err
	}
	return readReplicas(files, store)
}

// checkWALs verifies the write-ahead files that the store would replay.
func checkWALs(files vfs.FS, store, manifest string, numbers []uint64, floors []Floor) error {
	content, err := readFile(files, path.Join(store, manifest))
	if err != nil {
		return inFile(path.Join(store, manifest), err)
	}
	firstUnflushed := findFirstUnflushed(content)
	if firstUnflushed == 0 && len(numbers) > 0 {
		return inFile(path.Join(store, manifest), errors.New("it has no valid record that names a write-ahead file"))
	}
	var summaries []walSummary
	for _, number := range numbers {
		if number < firstUnflushed {
			continue // it awaits reuse
		}
		name := path.Join(store, walName(number))
		data, err := readFile(files, name)
		if err != nil {
			return inFile(name, err)
		}
		summaries = append(summaries, summarizeWAL(number, data))
	}
	number, err := findLoss(firstUnflushed, summaries, floors)
	return inFile(path.Join(store, walName(number)), err)
}

// findFirstUnflushed returns the number of the oldest write-ahead file that the store needs,
// according to the valid prefix of its manifest.
//
// The manifest needs no floor. The store deletes files only after it has fsynced the update that
// replaces them, so the loss of an update is either harmless or shows as a missing file.
func findFirstUnflushed(manifest []byte) (number uint64) {
	// The fields of an update are optional and ordered, and these are the first two.
	const comparerTag, firstUnflushedTag = 1, 2
	records := record.NewReader(bytes.NewReader(manifest), 0)
	for {
		r, err := records.Next()
		if err != nil {
			return number
		}
		update, err := io.ReadAll(r)
		if err != nil {
			return number
		}
		if len(update) >= 2 && update[0] == comparerTag {
			nameBytes := int(update[1])
			update = update[min(len(update), 2+nameBytes):]
		}
		if len(update) >= 2 && update[0] == firstUnflushedTag {
			number, _ = binary.Uvarint(update[1:])
		}
	}
}

func readFile(files vfs.FS, name string) ([]byte, error) {
	f, err := openReader(files, name)
	if err != nil {
		return nil, err
	}
	data := make([]byte, f.Size())
	_, err = io.ReadFull(f, data)
	return data, errors.Join(err, f.Close())
}

// inFile adds the name of a file to an error, which may be nil.
func inFile(name string, err error) error {
	if err == nil {
		return nil
	}
	if vfs.IsNotExist(err) {
		err = errMissing
	}
	return fmt.Errorf("%s: %w", name, err)
}

func isZero(b []byte) bool { return bytes.Count(b, []byte{0}) == len(b) }
