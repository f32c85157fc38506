package recovery

import (
	"archive/zip"
	"bytes"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

// CopyFile is the name of the file in the data directory that holds a Copy.
const CopyFile = "METADATA"

// timeEntry is the entry of CopyFile that holds Copy.Time. The others are named after their groups.
const timeEntry = "time"

// Copy is the state of all metadata groups, which a cluster's only broker saves outside its Raft
// directory because no other broker has a replica. Only a recovery reads it.
type Copy struct {
	Metadata
	Time time.Time
}

// Save replaces CopyFile atomically and durably, and returns the file's size.
func (c Copy) Save(data vfs.FS) (size int64, _ error) {
	err := vfs.Replace(data, CopyFile, func(f vfs.File) (err error) {
		if err := c.encode(io.NewOffsetWriter(f, 0)); err != nil {
			return err
		}
		size, err = f.Size()
		return err
	})
	return size, err
}

func (c Copy) encode(out io.Writer) error {
	archive := zip.NewWriter(out)
	add := func(name string, write func(io.Writer) error) error {
		w, err := archive.CreateHeader(&zip.FileHeader{Name: name, Method: zip.Store})
		if err != nil {
			return err
		}
		return write(w)
	}
	err := add(timeEntry, func(w io.Writer) error {
		_, err := io.WriteString(w, c.Time.UTC().Format(time.RFC3339))
		return err
	})
	if err != nil {
		return err
	}
	if err := add(raft.GroupName(raft.RootShard), c.Root.Snapshot().Write); err != nil {
		return err
	}
	for _, v := range c.Root.Ring.Vnodes {
		if err := add(raft.GroupName(raft.VnodeShard+uint64(v.ID)), c.Vnodes[v.ID].WriteSnapshot); err != nil {
			return err
		}
	}
	return archive.Close()
}

// LoadCopy reads CopyFile. It returns fs.ErrNotExist if there is no such file.
func LoadCopy(data vfs.FS) (c Copy, err error) {
	f, err := data.Open(CopyFile)
	if err != nil {
		return c, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	size, err := f.Size()
	if err != nil {
		return c, err
	}
	archive, err := zip.NewReader(f, size)
	if err != nil {
		return c, err
	}
	if err := loadEntry(archive, timeEntry, c.Time.UnmarshalText); err != nil {
		return c, err
	}
	loadGroup := func(shard uint64, restore func(io.Reader) error) error {
		return loadEntry(archive, raft.GroupName(shard), func(b []byte) error { return restore(bytes.NewReader(b)) })
	}
	rootMachine := root.New(storage.CurrentLevel)
	if err := loadGroup(raft.RootShard, rootMachine.Restore); err != nil {
		return c, err
	}
	c.Metadata = Metadata{Root: rootMachine.State(), Vnodes: map[uint32]*metadata.View{}}
	for _, v := range c.Root.Ring.Vnodes {
		machine := metadata.New(storage.CurrentLevel)
		if err := loadGroup(raft.VnodeShard+uint64(v.ID), machine.Restore); err != nil {
			return c, err
		}
		c.Vnodes[v.ID] = machine.View()
	}
	return c, nil
}

// loadEntry reads a whole entry, which verifies its checksum, before it decodes the entry.
func loadEntry(archive *zip.Reader, name string, decode func([]byte) error) error {
	entry, err := archive.Open(name)
	if err != nil {
		return fmt.Errorf("entry %s is unreadable: %w", name, storage.ErrCorrupt)
	}
	content, err := io.ReadAll(entry)
	if err == nil {
		err = decode(content)
	}
	if err := errors.Join(err, entry.Close()); err != nil {
		return fmt.Errorf("entry %s: %w", name, err)
	}
	return nil
}

// RemoveCopy durably removes CopyFile, and the temporary file of an interrupted Save.
func RemoveCopy(data vfs.FS) error {
	for _, name := range []string{CopyFile, CopyFile + vfs.TempSuffix} {
		if err := data.Remove(name); err != nil && !vfs.IsNotExist(err) {
			return err
		}
	}
	return data.SyncDir(".")
}
