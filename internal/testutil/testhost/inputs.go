package testhost

import (
	"io/fs"
	"os"
	"path/filepath"
	"testing"
)

// DependOn declares files and trees that a child process of the test reads. A cached result is
// discarded when they change: the cache sees only what the test's own process examines.
func DependOn(t testing.TB, paths ...string) {
	t.Helper()
	for _, path := range paths {
		err := filepath.WalkDir(path, func(path string, _ fs.DirEntry, err error) error {
			if err == nil {
				_, err = os.Stat(path)
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
}
