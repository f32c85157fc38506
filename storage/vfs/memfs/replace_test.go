package memfs

import (
	"testing"

	"github.com/malachilog/malachi/storage/vfs"
)

func TestReplaceIsAtomicAndDurable(t *testing.T) {
	f := New(Options{})
	read := func(keep func(Unit) bool) string {
		file, err := f.CrashClone(keep).Open("x")
		must(t, err)
		data := make([]byte, 16)
		n, _ := file.ReadAt(data, 0)
		return string(data[:n])
	}
	must(t, vfs.ReplaceWith(f, "x", []byte("old")))
	f.OnOp(func(op Op) {
		if got := read(func(u Unit) bool { return u.Kind == UnitEntry }); got != "old" && got != "newer" {
			t.Errorf("a crash at %v leaves %q", op, got)
		}
	})
	must(t, vfs.ReplaceWith(f, "x", []byte("newer")))
	if got := read(nil); got != "newer" {
		t.Errorf("a crash afterwards leaves %q", got)
	}
}
