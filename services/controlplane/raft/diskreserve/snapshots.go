package diskreserve

import (
	"path/filepath"
	"strings"
	"sync"

	raftfs "github.com/lni/vfs"
)

// snapshotDirs holds the directories that are searched for a moved snapshot.
var snapshotDirs sync.Map // *Reserve -> path

// snapshotDepth is the number of path elements below dragonboat's per-host directory: cluster,
// partition, replica, snapshot and file. Together they identify the snapshot.
const snapshotDepth = 5

// ServeSnapshotsFrom makes dragonboat find snapshots in its current subdirectory for hostname until
// Close, wherever they were taken. Dragonboat sends a snapshot from the absolute path that it
// recorded, which includes the hostname, and panics if nothing is there.
func (r *Reserve) ServeSnapshotsFrom(hostname string) {
	snapshotDirs.Store(r, filepath.Join(r.path, hostname))
}

// locateSnapshot returns the current path of a snapshot file that cannot be found at name. It
// returns any other name unchanged.
func locateSnapshot(files raftfs.FS, name string) string {
	parts := strings.Split(name, string(filepath.Separator))
	if filepath.Ext(name) != ".gbsnap" || len(parts) < snapshotDepth || exists(files, name) {
		return name
	}
	below := filepath.Join(parts[len(parts)-snapshotDepth:]...)
	for _, dir := range snapshotDirs.Range {
		if moved := filepath.Join(dir.(string), below); exists(files, moved) {
			return moved
		}
	}
	return name
}

func exists(files raftfs.FS, name string) bool {
	_, err := files.Stat(name)
	return err == nil
}
