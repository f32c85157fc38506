package membership

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

const (
	// maxKnownBrokers bounds the brokers that are remembered.
	maxKnownBrokers = 1024
	// maxBookBytes bounds what is read of the file.
	maxBookBytes = 1 << 20
	// bookWarnEvery rate-limits the warning about an unwritable file.
	bookWarnEvery = 10 * time.Minute
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// peersFile is the file's JSON, which a line with its CRC32C follows.
type peersFile struct {
	Format  int               `json:"format"`
	Cluster string            `json:"cluster_id"`
	Peers   map[string]*entry `json:"peers"` // by broker id
}

// loadPeersFile loads the address book. An invalid file is logged and ignored, because the seeds
// are enough.
func (m *Membership) loadPeersFile() {
	if m.cfg.PeersFile == "" {
		return
	}
	f, err := readPeersFile(m.deps.FS, m.cfg.PeersFile)
	switch {
	case vfs.IsNotExist(err):
		return
	case err == nil && f.Cluster != m.cfg.Cluster.String():
		err = fmt.Errorf("it belongs to cluster %s: %w", f.Cluster, storage.ErrInvalid)
	}
	if err != nil {
		m.log.Warn("the file of known brokers is unusable and will be rewritten", "file", m.cfg.PeersFile, "error", err)
		return
	}
	for s, e := range f.Peers {
		if id, err := storage.ParseBrokerID(s); err == nil && e != nil && len(m.addressBook) < maxKnownBrokers {
			m.addressBook[id] = e
		}
	}
}

// ReadKnownBrokers returns the brokers in the Config.PeersFile of a stopped broker, in any order.
func ReadKnownBrokers(fs vfs.FS, name string) (ids []storage.BrokerID, _ error) {
	f, err := readPeersFile(fs, name)
	if err != nil {
		return nil, err
	}
	for text := range f.Peers {
		id, err := storage.ParseBrokerID(text)
		if err != nil {
			return nil, err
		}
		ids = append(ids, id)
	}
	return ids, nil
}

func readPeersFile(fs vfs.FS, name string) (b peersFile, err error) {
	f, err := fs.Open(name)
	if err != nil {
		return b, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	size, err := f.Size()
	if err != nil {
		return b, err
	}
	if size > maxBookBytes {
		return b, fmt.Errorf("%d bytes: %w", size, storage.ErrTooLarge)
	}
	raw := make([]byte, size)
	if n, err := f.ReadAt(raw, 0); err != nil && (!errors.Is(err, io.EOF) || n < len(raw)) {
		return b, err
	}
	body, sum, ok := strings.Cut(string(raw), "\n")
	if !ok || sum != sumLine(body) {
		return b, storage.ErrCorrupt
	}
	if err := json.Unmarshal([]byte(body), &b); err != nil {
		return b, fmt.Errorf("%w: %w", storage.ErrCorrupt, err)
	}
	if b.Format != 1 {
		return b, fmt.Errorf("format %d: %w", b.Format, storage.ErrNewerFormat)
	}
	return b, nil
}

func sumLine(body string) string {
	return fmt.Sprintf("crc32c %08x\n", crc32.Checksum([]byte(body), castagnoli))
}

// savePeersFile atomically replaces the file if the address book has changed.
func (m *Membership) savePeersFile() {
	if m.cfg.PeersFile == "" {
		return
	}
	lock := locks.Acquire(&m.mu)
	defer lock.Release()
	if !m.dirty {
		lock.Release()
		return
	}
	m.dirty = false
	f := peersFile{Format: 1, Cluster: m.cfg.Cluster.String(), Peers: make(map[string]*entry, len(m.addressBook))}
	for id, e := range m.addressBook {
		copied := *e
		f.Peers[id.String()] = &copied
	}
	lock.Release()
	if err := writePeersFile(m.deps.FS, m.cfg.PeersFile, f); err != nil {
		m.mu.Lock()
		m.dirty = true
		m.mu.Unlock()
		if m.warnings.AllowFor("book", "", bookWarnEvery) {
			m.log.Warn("failed to write the file of known brokers; retrying", "file", m.cfg.PeersFile, "error", err)
		}
	}
}

func writePeersFile(fs vfs.FS, name string, b peersFile) error {
	body, err := json.Marshal(b)
	if err != nil {
		return err
	}
	return vfs.ReplaceWith(fs, name, []byte(string(body)+"\n"+sumLine(string(body))))
}
