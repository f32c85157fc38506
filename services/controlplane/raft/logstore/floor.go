package logstore

import (
	"errors"
	"fmt"
	"hash/crc32"
	"path/filepath"
	"sync/atomic"

	"github.com/malachilog/malachi/storage/vfs"
)

// FloorFile is the name of the file in the Raft directory that holds the Floor.
const FloorFile = "FLOOR"

// Floor is a position up to which the log store's write-ahead files were fsynced. A store that ends
// before its floor has lost durable writes. A floor stays valid however old it is, so a version
// that does not maintain it can use the store meanwhile. The zero value demands nothing.
type Floor struct {
	// Store numbers the stores of a broker. A store has a higher number than the one it replaces.
	Store uint64
	// File is the number of a write-ahead file, and Bytes is its fsynced length.
	File  uint64
	Bytes int64
}

// floorFormat has a fixed width, so that an update does not change the size of the file.
const floorFormat = "store %016x file %020d bytes %020d"

// String returns the floor as one line of text with a checksum.
func (f Floor) String() string {
	text := fmt.Sprintf(floorFormat, f.Store, f.File, f.Bytes)
	return fmt.Sprintf("%s crc32c %08x", text, crc32.Checksum([]byte(text), castagnoli))
}

// ParseFloor is the inverse of Floor.String.
func ParseFloor(text string) (f Floor, _ error) {
	_, err := fmt.Sscanf(text, floorFormat, &f.Store, &f.File, &f.Bytes)
	if err != nil || f.String() != text {
		return Floor{}, errChecksum
	}
	return f, nil
}

// ReadFloor returns the floor of a Raft directory, which is zero if the file is missing.
func ReadFloor(dir vfs.FS) (Floor, error) {
	text, err := readFile(dir, FloorFile)
	if vfs.IsNotExist(err) {
		return Floor{}, nil
	}
	if err != nil {
		return Floor{}, inFile(FloorFile, err)
	}
	floor, err := ParseFloor(string(text))
	return floor, inFile(FloorFile, err)
}

// FloorWriter keeps FloorFile up to date.
//
// Raise writes to the page cache only, so a Raft commit still costs one fsync. The floor is
// therefore exact after a crash of the process, and as old as the last Sync after a power loss.
type FloorWriter struct {
	file     vfs.File
	floor    atomic.Pointer[Floor]
	unsynced atomic.Bool
	failure  atomic.Pointer[error] // of a write since the last Sync
}

// OpenFloor opens the FloorFile of a Raft directory, and durably creates it if it is missing.
// previous is the broker's last known floor, which may be that of a replaced store, or zero.
func OpenFloor(dir vfs.FS, previous Floor) (*FloorWriter, error) {
	floor, err := ReadFloor(dir)
	if err != nil {
		return nil, err
	}
	if floor.Store == 0 {
		floor.Store = previous.Store + 1
		if err := vfs.ReplaceWith(dir, FloorFile, []byte(floor.String())); err != nil {
			return nil, inFile(FloorFile, err)
		}
	}
	file, err := dir.OpenWrite(FloorFile)
	if err != nil {
		return nil, inFile(FloorFile, err)
	}
	w := &FloorWriter{file: file}
	w.floor.Store(&floor)
	return w, nil
}

// Floor returns the current floor, also after Close.
func (w *FloorWriter) Floor() Floor { return *w.floor.Load() }

// Raise records that the first bytes of a write-ahead file have been fsynced. Calls must not
// overlap. A failed write leaves an older floor, which is still valid, and the next Sync reports
// the failure.
func (w *FloorWriter) Raise(path string, bytes int64) {
	number, ok := parseWALName(filepath.Base(path))
	if !ok {
		return
	}
	floor := Floor{Store: w.Floor().Store, File: number, Bytes: bytes}
	w.floor.Store(&floor)
	// The text fits in one sector, so a power loss cannot tear it.
	if _, err := w.file.WriteAt([]byte(floor.String()), 0); err != nil {
		w.failure.Store(&err)
	}
	w.unsynced.Store(true)
}

// Sync makes the floor durable if it has changed. It may run concurrently with Raise.
func (w *FloorWriter) Sync() error {
	if err := w.failure.Swap(nil); err != nil {
		return inFile(FloorFile, *err)
	}
	if !w.unsynced.Swap(false) {
		return nil
	}
	return inFile(FloorFile, w.file.Sync())
}

// Close syncs the floor, and closes the file.
func (w *FloorWriter) Close() error { return errors.Join(w.Sync(), w.file.Close()) }
