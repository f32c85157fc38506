package dirstore

import (
	"errors"
	"io/fs"
	"path"
	"syscall"

	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/storage/vfs"
)

const (
	// maxWitnesses bounds the directories that are remembered as durable.
	maxWitnesses = 4096
	// renameAttempts is how often a put creates its directory while others remove it.
	renameAttempts = 8
)

// asNotExist translates the error that NFS gives for a directory that another host has removed.
func asNotExist(err error) error {
	if errors.Is(err, syscall.ESTALE) {
		return errors.Join(fs.ErrNotExist, err)
	}
	return err
}

// renameInto moves a file to key, and creates the directories above it. It syncs nothing.
func (s *Store) renameInto(file, key string) (err error) {
	for range renameAttempts {
		if err = s.fs.MkdirAll(path.Dir(key)); err == nil {
			err = s.fs.Rename(file, key)
		}
		if !vfs.IsNotExist(asNotExist(err)) {
			break
		}
	}
	for dir := path.Dir(key); err != nil && dir != "."; dir = path.Dir(dir) {
		if st, serr := s.fs.Stat(dir); serr == nil && !st.Dir {
			return errDirectory
		}
	}
	return err
}

// syncObject makes the name of an existing object durable. Any process may have created its
// directories and crashed before syncing them, even directories that this store has synced before.
// The parents are skipped only while the witness, an object that was there at their last sync,
// shows that the directory has not been removed since. An object just written is no witness.
func (s *Store) syncObject(key string, justWritten bool) error {
	dir := path.Dir(key)
	if err := s.syncDir(dir); err != nil {
		return err
	}
	lock := locks.Acquire(&s.mu)
	defer lock.Release()
	witness := s.witnesses.Peek(dir)
	lock.Release()
	if witness == "" || (witness == key && justWritten) || !s.exists(witness) {
		if err := s.syncParents(dir); err != nil {
			return err
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.witnesses.Put(dir, key)
	if s.witnesses.Len() > maxWitnesses {
		s.witnesses.RemoveOldest()
	}
	return nil
}

// forgetWitness must precede the deletion of a key, which could be put again in a new directory.
func (s *Store) forgetWitness(key string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.witnesses.Peek(path.Dir(key)) == key {
		s.witnesses.Remove(path.Dir(key))
	}
}

func (s *Store) exists(name string) bool {
	_, err := s.fs.Stat(name)
	return err == nil
}

// syncParents syncs all directories above name.
func (s *Store) syncParents(name string) (err error) {
	for err == nil && name != "." {
		name = path.Dir(name)
		err = s.syncDir(name)
	}
	return err
}

// removeEmpty removes dir and its parents, as far as they are empty. That need not be durable.
func (s *Store) removeEmpty(dir string) {
	for ; dir != "."; dir = path.Dir(dir) {
		// Remove alone would also remove a file, or a link to a directory that holds objects.
		if entries, err := s.fs.List(dir); err != nil || len(entries) > 0 || s.fs.Remove(dir) != nil {
			return
		}
	}
}
