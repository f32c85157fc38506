package diskreserve

import (
	"errors"
	"path/filepath"

	logfs "github.com/cockroachdb/pebble/vfs"
)

// currentFile names the manifest of the log store.
const currentFile = "CURRENT"

// renamer is the part of both file systems that rename needs.
type renamer[F any] interface {
	OpenDir(name string) (F, error)
	Rename(from, to string) error
}

// rename is Rename with the reserve, which may be nil.
func rename[F logfs.File](r *Reserve, files renamer[F], from, to string) error {
	// The store syncs its directory only after it has switched to a new manifest. A power loss
	// could keep the switch and lose the manifest's name, and the store would then not open.
	if filepath.Base(to) == currentFile {
		var dir F
		err := withReserve(r, func() (err error) {
			dir, err = files.OpenDir(filepath.Dir(to))
			return err
		})
		if err != nil {
			return err
		}
		if err := errors.Join(dir.Sync(), dir.Close()); err != nil {
			return err
		}
	}
	return withReserve(r, func() error { return files.Rename(from, to) })
}
