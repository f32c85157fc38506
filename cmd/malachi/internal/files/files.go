// Package files expands user-supplied paths and replaces files atomically.
package files

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
)

// Home expands a leading ~/ to the user's home directory.
func Home(s string) (string, error) {
	if !strings.HasPrefix(s, "~") {
		return s, nil
	}
	home, err := os.UserHomeDir()
	rest, ok := strings.CutPrefix(s, "~/")
	if err != nil || !ok {
		return "", errors.New("cannot expand ~: use an absolute path")
	}
	return filepath.Join(home, rest), nil
}

// Replace atomically replaces a file. After a crash it has either the old or the new content.
func Replace(path, text string) error {
	temp := path + ".tmp"
	f, err := os.Create(temp)
	if err != nil {
		return err
	}
	if _, err = f.WriteString(text); err == nil {
		err = f.Sync() // otherwise a crash could leave an empty file after the rename
	}
	if err = errors.Join(err, f.Close()); err != nil {
		return err
	}
	return os.Rename(temp, path)
}

// Program returns the absolute path of the running executable.
func Program() string {
	path, err := os.Executable()
	if err != nil {
		return "malachi"
	}
	return path
}

// Absolute returns the absolute form of path, or path itself if that fails.
func Absolute(path string) string {
	if abs, err := filepath.Abs(path); err == nil {
		return abs
	}
	return path
}
