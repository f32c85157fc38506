// Package datadir manages a broker's data directory: its lock, and a marker file that identifies
// the broker and cluster.
//
// The marker is a line of JSON followed by its CRC32C. It is replaced atomically (temporary file,
// fsync, rename, directory fsync), so a crash leaves the old or the new version. A Dir is safe for
// concurrent use and starts no goroutines.
package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"strings"
	"sync"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

const (
	markerName = "MALACHI"
	tempName   = markerName + vfs.TempSuffix
	lockName   = "LOCK"
	spareName  = "SPARE"
	// spareBytes covers the writes needed at startup: the marker and the Raft log entries for
	// registration.
	spareBytes = 16 << 20
	// Format is the version of the directory's layout that this build writes.
	Format = 1
	// maxMarker limits the size of a marker file.
	maxMarker = 64 << 10
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Marker is the persistent identity and state of a data directory.
type Marker struct {
	Format  int    `json:"format"`
	Cluster string `json:"cluster_id"` // 32 hex digits; empty until the broker belongs to one
	Broker  string `json:"broker_id"`  // 16 hex digits
	// Boot counts the starts of a process on this directory.
	Boot storage.Boot `json:"boot"`
	// Level is the highest feature level the cluster reached while this broker was a member. A
	// build that does not support it leaves the directory unchanged.
	Level storage.Level `json:"level"`
	// SupportedLevel is the highest feature level of the version that last registered, and
	// UpgradeTime is when such a version first did. An older version drops or resets both.
	SupportedLevel storage.Level `json:"supported_level,omitempty"`
	UpgradeTime    storage.Time  `json:"upgrade_time,omitempty"`
	// Journal is set once a journal exists. A missing journal is then corruption.
	Journal bool `json:"journal"`
	// Founding is set while this broker bootstraps the cluster, including after a crash during
	// bootstrap.
	Founding bool `json:"founding"`
	// Joining is set when the cluster has admitted this broker but it has not registered yet.
	Joining bool `json:"joining,omitempty"`
	// Registered is set if the cluster accepted the latest boot. Proof is the last journal commit
	// group that existed before startup wrote anything. It keeps a rejected, rolled-back disk from
	// reaching the expected group number through repeated restarts.
	Registered bool   `json:"registered,omitempty"`
	Proof      uint64 `json:"proof,omitempty"`
	// RaftDir is where the last start found the Raft directory, for offline checks. It is relative
	// if it is inside this directory. RaftFloor and JournalFloor are how far the Raft log and the
	// journal were durable at the last stop.
	RaftDir      string `json:"raft_dir,omitempty"`
	RaftFloor    string `json:"raft_floor,omitempty"`
	JournalFloor uint64 `json:"journal_floor,omitempty"`
	// DevPath is the absolute path at which a development broker last ran on this directory. A copy
	// of the directory finds its original there.
	DevPath string `json:"dev_path,omitempty"`
	// GivenUp lists the space-separated IDs of brokers that an operator declared lost in a recovery
	// run on this directory.
	GivenUp string `json:"given_up,omitempty"`
	// ScalingIn is set while this broker's decommission, if any, is due to a scale-in of its
	// StatefulSet.
	ScalingIn bool `json:"scaling_in,omitempty"`
	// Time is when a broker last ran here with a clock that it trusted, in ns since 1970.
	Time storage.Time `json:"time,omitempty"`
	// StorageFailed is the error that stopped writes, until an operator or a completed recovery
	// clears it.
	StorageFailed string `json:"storage_failed,omitempty"`
}

// CheckJournal returns storage.ErrCorrupt if a journal that ends with the given commit group has
// lost groups since the last stop. An older copy of a journal file is otherwise valid.
func (m Marker) CheckJournal(last uint64) error {
	// A stop ends the journal with an empty group, which nothing depends on.
	if last+1 >= m.JournalFloor {
		return nil
	}
	return fmt.Errorf("the journal is damaged: it ends at commit group %d, but had reached %d when the broker "+
		"stopped: %w", last, m.JournalFloor, storage.ErrCorrupt)
}

// Dir is an open, locked data directory.
type Dir struct {
	fs   vfs.FS
	lock io.Closer

	mu     sync.Mutex
	marker Marker
}

// Open locks the directory and reads its marker. An empty directory gets one, with a broker id from
// rand. Errors wrap storage.ErrDataDirRefused: in use, not empty and without a marker, of a newer
// format or level (also storage.ErrNewerFormat), or a marker that does not verify. On error nothing
// but the lock file was changed.
func Open(fs vfs.FS, rand io.Reader) (*Dir, error) {
	// Check the directory before locking it, because the lock creates a file. A directory that is
	// not Malachi's must stay unchanged (INV-R16).
	marker, found, err := loadMarker(fs)
	if err != nil {
		return nil, err
	}
	if !found {
		if err := checkEmpty(fs); err != nil {
			return nil, err
		}
	}
	lock, err := fs.Lock(lockName)
	if errors.Is(err, vfs.ErrLocked) {
		return nil, fmt.Errorf("%w: another broker is using it", storage.ErrDataDirRefused)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: it cannot be locked: %w", storage.ErrDataDirRefused, err)
	}
	d := &Dir{fs: fs, lock: lock}
	if err := d.releaseSpareIfFull(); err != nil {
		return nil, errors.Join(err, lock.Close())
	}
	if found {
		// Reread under the lock: the previous holder may have changed the marker.
		marker, found, err = loadMarker(fs)
	}
	if err == nil && !found {
		marker, err = newMarker(rand)
		if err == nil {
			err = d.writeMarker(marker)
		}
	}
	if err != nil {
		return nil, errors.Join(err, lock.Close())
	}
	d.marker = marker
	return d, nil
}

// ReadMarker returns the marker without locking or changing the directory. An uninitialized
// directory yields an empty marker. Errors are those of Open.
func ReadMarker(fs vfs.FS) (Marker, error) {
	m, found, err := loadMarker(fs)
	if err == nil && !found {
		err = checkEmpty(fs)
	}
	return m, err
}

// releaseSpareIfFull frees half of the spare file if there is too little space to start, so that a
// broker can serve reads from a full disk. The other half is kept for later starts.
func (d *Dir) releaseSpareIfFull() error {
	free, _, err := d.fs.Space(".")
	if err != nil || free >= spareBytes {
		return nil // if free space is unknown, the first write reports a full disk
	}
	left, err := d.spare().Remaining()
	if err != nil {
		return err
	}
	if left > 0 {
		return d.spare().Shrink(left / 2 / vfs.BlockSize * vfs.BlockSize)
	}
	if err := d.fs.Remove(spareName); err != nil && !vfs.IsNotExist(err) {
		// Earlier builds allocated the space beyond the file's size.
		return fmt.Errorf("release the spare file: %w", err)
	}
	return nil
}

func (d *Dir) spare() Spare { return Spare{FS: d.fs, Name: spareName, Bytes: spareBytes} }

// KeepSpare allocates the spare file, which allows startup on a full disk, if there is ample space.
// It may be called at any time.
func (d *Dir) KeepSpare() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	_, err := d.spare().Fill()
	return err
}

func newMarker(rand io.Reader) (Marker, error) {
	var b [8]byte
	if _, err := io.ReadFull(rand, b[:]); err != nil {
		return Marker{}, fmt.Errorf("generate a broker id: %w", err)
	}
	id := storage.BrokerID(0)
	for _, c := range b {
		id = id<<8 | storage.BrokerID(c)
	}
	return Marker{Format: Format, Broker: max(id, 1).String(), Level: storage.FirstLevel}, nil
}

func checkEmpty(fs vfs.FS) error {
	entries, err := fs.List(".")
	if err != nil {
		return fmt.Errorf("list: %w", err)
	}
	for _, e := range entries {
		if e.Name != lockName && e.Name != tempName && e.Name != "lost+found" {
			return fmt.Errorf("%w: it has no marker and is not empty (it holds %q): "+
				"specify an empty directory or a broker's data directory", storage.ErrDataDirRefused, e.Name)
		}
	}
	return nil
}

// loadMarker reads the marker without changing anything.
func loadMarker(fs vfs.FS) (m Marker, found bool, err error) {
	f, err := fs.Open(markerName)
	if vfs.IsNotExist(err) {
		return m, false, nil
	}
	if err != nil {
		return m, false, fmt.Errorf("open marker: %w", err)
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	b := make([]byte, maxMarker)
	n, err := f.ReadAt(b, 0)
	if err != nil && !errors.Is(err, io.EOF) {
		return m, false, fmt.Errorf("read marker: %w", err)
	}
	m, err = Parse(b[:n])
	return m, err == nil, err
}

// Parse decodes a marker. It reports a newer format before validating any other field.
func Parse(b []byte) (Marker, error) {
	invalid := func(reason string) (Marker, error) {
		return Marker{}, fmt.Errorf("%w: marker file %s: %s", storage.ErrDataDirRefused, markerName, reason)
	}
	body, sum, ok := strings.Cut(string(b), "\n")
	if !ok {
		return invalid("it is truncated")
	}
	if sum != fmt.Sprintf("crc32c %08x\n", crc32.Checksum([]byte(body), castagnoli)) {
		return invalid("its checksum is wrong")
	}
	var v struct {
		Format int           `json:"format"`
		Level  storage.Level `json:"level"`
	}
	if err := json.Unmarshal([]byte(body), &v); err != nil {
		return invalid("it is not JSON")
	}
	if v.Format > Format || v.Level > storage.CurrentLevel {
		return Marker{}, fmt.Errorf("%w: %w: format %d, feature level %d; this build supports %d and %d",
			storage.ErrDataDirRefused, storage.ErrNewerFormat,
			v.Format, v.Level, Format, storage.CurrentLevel)
	}
	var m Marker
	if err := json.Unmarshal([]byte(body), &m); err != nil {
		return invalid("invalid field types")
	}
	if _, err := storage.ParseBrokerID(m.Broker); err != nil || m.Format < 1 {
		return invalid("invalid broker id or format")
	}
	if m.Cluster != "" {
		if _, err := storage.ParseTopicUID(m.Cluster); err != nil { // the same 32 digits
			return invalid("invalid cluster id")
		}
	}
	return m, nil
}

// Encode is the marker's bytes.
func (m Marker) Encode() ([]byte, error) {
	b, err := json.Marshal(m)
	if err != nil {
		return nil, fmt.Errorf("encode marker: %w", err)
	}
	return fmt.Appendf(b, "\ncrc32c %08x\n", crc32.Checksum(b, castagnoli)), nil
}

func (d *Dir) writeMarker(m Marker) error {
	b, err := m.Encode()
	if err != nil {
		return err
	}
	if err := vfs.ReplaceWith(d.fs, markerName, b); err != nil {
		return fmt.Errorf("write marker: %w", err)
	}
	return nil
}

// Marker returns the marker as it is on disk.
func (d *Dir) Marker() Marker {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.marker
}

// Update changes the marker durably. On error the directory holds the old marker or the new one;
// the caller ends the process.
func (d *Dir) Update(change func(*Marker)) (Marker, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	m := d.marker
	change(&m)
	if m == d.marker {
		return m, nil
	}
	if err := d.writeMarker(m); err != nil {
		return d.marker, err
	}
	d.marker = m
	return m, nil
}

// Close releases the lock.
func (d *Dir) Close() error { return d.lock.Close() }
