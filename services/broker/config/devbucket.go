package config

import (
	"net/url"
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
	fs, err := vfs.NewOS(filepath.Join(other.Path, relative))
	if err != nil {
		return false
	}
	marker, err := datadir.ReadMarker(fs)
	_ = fs.Close() // nothing was written
	return err == nil && marker.Cluster == cluster.String()
}
