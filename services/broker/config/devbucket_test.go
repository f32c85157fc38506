package config

import (
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"testing"

	_ "github.com/malachilog/malachi/internal/testutil/testenv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/vfs"
)

func createDataDir(t *testing.T, path string, cluster storage.ClusterID) {
	t.Helper()
	if err := os.MkdirAll(path, 0o700); err != nil {
		t.Fatal(err)
	}
	fs, err := vfs.NewOS(path)
	if err != nil {
		t.Fatal(err)
	}
	dir, err := datadir.Open(fs, rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	_, err = dir.Update(func(m *datadir.Marker) { m.Cluster = cluster.String() })
	if err := errors.Join(err, dir.Close(), fs.Close()); err != nil {
		t.Fatal(err)
	}
}

func TestOnlyTheOriginalsOwnBucketIsRecognized(t *testing.T) {
	ours, foreign := storage.ClusterID{1}, storage.ClusterID{2}
	for _, data := range []string{".", "node2"} { // a single broker, and a node of a cluster
		root := t.TempDir()
		createDataDir(t, filepath.Join(root, "original", data), ours)
		createDataDir(t, filepath.Join(root, "unrelated", data), foreign)
		c := Config{Data: filepath.Join(root, "copy", data), DevBucket: "dir:" + root + "/copy/bucket"}
		for url, want := range map[string]bool{
			"dir:" + root + "/original/bucket":  true,
			"dir:" + root + "/original/second":  false,
			"dir:" + root + "/unrelated/bucket": false,
			"dir:" + root + "/gone/bucket":      false,
			"s3://bucket/bucket?region=a":       false,
		} {
			if got := c.IsBucketOfOriginal(url, ours); got != want {
				t.Errorf("data in %s, bucket %s: got %t, want %t", data, url, got, want)
			}
		}
	}
}

func TestCopyIsRecognizedWhileItsOriginalIsInPlace(t *testing.T) {
	root := t.TempDir()
	original, copied := filepath.Join(root, "original"), filepath.Join(root, "copy")
	createDataDir(t, original, storage.ClusterID{1})
	marker, _ := readMarker(original)
	marker.DevPath = original
	link := filepath.Join(root, "link")
	if err := errors.Join(os.CopyFS(copied, os.DirFS(original)), os.Symlink(original, link)); err != nil {
		t.Fatal(err)
	}
	for data, want := range map[string]bool{original: false, link: false, copied: true} {
		if got := (Config{Data: data}).IsCopy(marker); got != want {
			t.Errorf("%s: got %t, want %t", data, got, want)
		}
	}
	if err := os.RemoveAll(original); err != nil {
		t.Fatal(err)
	}
	createDataDir(t, original, storage.ClusterID{2})
	if (Config{Data: copied}).IsCopy(marker) {
		t.Error("another broker in the former place counts as the original")
	}
}
