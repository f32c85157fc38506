package dirstore_test

import (
	"errors"
	"path/filepath"
	"testing"

	"os"

	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/dirstore"
	"github.com/malachilog/malachi/tiering/objectstore/objecttest"
)

func open(t testing.TB, f vfs.FS) *dirstore.Store {
	t.Helper()
	s, err := dirstore.Open(t.Context(), f, dirstore.Config{})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func osFS(t testing.TB, dir string) *vfs.OS {
	t.Helper()
	f, err := vfs.NewOS(dir)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = f.Close() })
	return f
}

// TestSuite runs on a real directory and on an unmounted one.
func TestSuite(t *testing.T) {
	objecttest.Run(t, objecttest.Driver{Open: func(t *testing.T) (there, missing objectstore.Bucket) {
		lost := t.TempDir()
		s, gone := open(t, osFS(t, t.TempDir())), open(t, osFS(t, lost))
		entries, err := os.ReadDir(lost)
		if err != nil {
			t.Fatal(err)
		}
		for _, e := range entries {
			if err := os.RemoveAll(filepath.Join(lost, e.Name())); err != nil {
				t.Fatal(err)
			}
		}
		t.Cleanup(func() {
			if err := s.Close(); err != nil {
				t.Error(err)
			}
		})
		return s, gone
	}})
}

func TestSuiteInMemory(t *testing.T) {
	objecttest.Run(t, objecttest.Driver{Small: true, Open: func(t *testing.T) (there, missing objectstore.Bucket) {
		lost := memfs.New(memfs.Options{})
		gone := open(t, lost)
		for _, name := range []string{".malachi/bucket", ".malachi/locks/open"} {
			if err := lost.Remove(name); err != nil {
				t.Fatal(err)
			}
		}
		return open(t, memfs.New(memfs.Options{})), gone
	}})
}

func TestPutRecreatesADeletedDirectory(t *testing.T) {
	dir := t.TempDir()
	s := open(t, osFS(t, dir))
	defer s.Close()
	for range 2 {
		_, err := s.Put(t.Context(), "a/b/c", objectstore.ContentOf([]byte("x")), objectstore.PutOptions{})
		if err != nil {
			t.Fatal(err)
		}
		if err := os.RemoveAll(filepath.Join(dir, "a")); err != nil {
			t.Fatal(err)
		}
	}
}

func TestDeleteRemovesOnlyEmptyDirectories(t *testing.T) {
	dir := t.TempDir()
	s := open(t, osFS(t, dir))
	defer s.Close()
	for _, key := range []string{"a/b/c/o", "a/kept/o"} {
		if _, err := s.Put(t.Context(), key, objectstore.ContentOf(nil), objectstore.PutOptions{}); err != nil {
			t.Fatal(err)
		}
	}
	err := os.Symlink("kept", filepath.Join(dir, "a/link"))
	if err = errors.Join(
		append(s.Delete(t.Context(), []string{"a/b/c/o", "a/link/x", "a/kept/o/x"}), err)...); err != nil {
		t.Fatal(err)
	}
	for name, stays := range map[string]bool{"a/b": false, "a/kept/o": true, "a/link/o": true} {
		if _, err := os.Stat(filepath.Join(dir, name)); (err == nil) != stays {
			t.Errorf("%s: got %v, want success: %t", name, err, stays)
		}
	}
}
