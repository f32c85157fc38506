package vfs

import (
	"errors"
	"path"
)

// TempSuffix is what Replace appends to a name for its temporary file, which a crash can leave.
const TempSuffix = ".tmp"

// Replace creates or replaces a file atomically and durably. After an error or a crash, the name
// has either its former or its new content. Calls for one name must not overlap.
func Replace(fs FS, name string, fill func(File) error) error {
	temp := name + TempSuffix
	if err := fs.Remove(temp); err != nil && !IsNotExist(err) {
		return err
	}
	f, err := fs.Create(temp)
	if err != nil {
		return err
	}
	if err = fill(f); err == nil {
		err = f.Sync() // before the rename, or a crash could leave the name with torn content
	}
	if err = errors.Join(err, f.Close()); err == nil {
		err = fs.Rename(temp, name)
	}
	if err != nil {
		if left := fs.Remove(temp); !IsNotExist(left) {
			err = errors.Join(err, left)
		}
		return err
	}
	return fs.SyncDir(path.Dir(name))
}

// ReplaceWith is Replace for content that is in memory.
func ReplaceWith(fs FS, name string, data []byte) error {
	return Replace(fs, name, func(f File) error {
		_, err := f.WriteAt(data, 0)
		return err
	})
}
