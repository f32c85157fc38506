package dirstore_test

import (
	"fmt"
	"testing"

	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// counting counts the directories and entries that are read.
type counting struct {
	vfs.FS
	folders, entries int
}

func (c *counting) List(name string) ([]vfs.DirEntry, error) {
	all, err := c.FS.List(name)
	c.folders, c.entries = c.folders+1, c.entries+len(all)
	return all, err
}

func TestListReadsOnlyThePrefix(t *testing.T) {
	const topics, versions = 300, 3
	f := &counting{FS: memfs.New(memfs.Options{})}
	s := open(t, f)
	for i := range topics {
		for v := range versions {
			if _, err := s.Put(t.Context(), fmt.Sprintf("c/m1/t%03d/%d", i, v), objectstore.ContentOf(nil),
				objectstore.PutOptions{}); err != nil {
				t.Fatal(err)
			}
		}
	}
	for _, c := range []struct {
		prefix, after                  string
		limit, found, folders, entries int
	}{
		{"c/m1/t007/", "", 0, versions, 1, versions},
		{"c/m1/t007/", "c/m1/t007/1", 0, 1, 1, versions},
		{"c/m1/t007/2", "", 0, 1, 1, versions},
		{"c/m1/t007", "", 0, versions, 2, topics + versions}, // the prefix may be part of a directory name
		{"c/m1/t007/2/x/", "", 0, 0, 1, 0},
		{"c/m1/t007/0/", "", 0, 0, 1, 0}, // an object
		{"c/m2/", "", 0, 0, 1, 0},
		{"c//m1/", "", 0, 0, 0, 0},
		{"c/../c/m1/", "", 0, 0, 0, 0},
		{"../", "", 0, 0, 0, 0},
		{"c/m1/", "", 4, 4, 3, topics + 2*versions},            // the fifth key is in the second directory
		{"c/m1/", "c/m1/t100/1", 1, 1, 3, topics + 2*versions}, // earlier directories are not read
		{"c/m1/", "c/m1/t299/2", 0, 0, 2, topics + versions},   // at the end
		{"c/m1/t007/", "c/m1/t100/1", 0, 0, 1, versions},       // behind it all
	} {
		f.folders, f.entries = 0, 0
		page, err := s.List(t.Context(), c.prefix, c.after, c.limit)
		if err != nil || len(page.Objects) != c.found {
			t.Errorf("%q behind %q: %d found, want %d; %v", c.prefix, c.after, len(page.Objects), c.found, err)
		}
		if f.folders != c.folders || f.entries != c.entries {
			t.Errorf("%q behind %q: %d directories with %d entries were read, want %d with %d",
				c.prefix, c.after, f.folders, f.entries, c.folders, c.entries)
		}
	}
}
