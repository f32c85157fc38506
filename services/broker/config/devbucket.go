package config

import (
	"net/url"
	"os"
	"path/filepath"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/vfs"
)

// IsBucketOfOriginal reports whether a bucket is in the folder from which Data and DevBucket were
// copied: a data directory of the same cluster lies beside it, just as Data lies beside DevBucket.
// It only reads.
func (c Config) IsBucketOfOriginal(bucket string, cluster storage.ClusterID) bool {
	own, ownErr := url.Parse(c.DevBucket)
	other, otherErr := url.Parse(bucket)
	if ownErr != nil || otherErr != nil || own.Scheme != "dir" || other.Scheme != "dir" {
		return false
	}
	data, absErr := filepath.Abs(c.Data)
	relative, relErr := filepath.Rel(own.Path, data)
	if absErr != nil || relErr != nil {
		return false
	}
	if filepath.Base(other.Path) != filepath.Base(own.Path) { // another bucket in that folder
		return false
	}
	marker, ok := readMarker(filepath.Join(other.Path, relative))
	return ok && marker.Cluster == cluster.String()
}

// IsCopy reports whether Data, which has the marker own, is a copy of a development broker's
// directory that is still in its place. It only reads.
func (c Config) IsCopy(own datadir.Marker) bool {
	here, hereErr := os.Stat(c.Data)
	there, thereErr := os.Stat(own.DevPath)
	if hereErr != nil || thereErr != nil || os.SameFile(here, there) {
		return false
	}
	original, ok := readMarker(own.DevPath)
	return ok && original.Broker == own.Broker
}

func readMarker(dir string) (_ datadir.Marker, ok bool) {
	fs, err := vfs.NewOS(dir)
	if err != nil {
		return datadir.Marker{}, false
	}
	marker, err := datadir.ReadMarker(fs)
	_ = fs.Close() // nothing was written
	return marker, err == nil
}
