package workqueue

import (
	"time"

	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
)

// maxFullScanInterval bounds the time between two full scans of any loop.
const maxFullScanInterval = time.Hour

// Disk lists the replicas in a broker's data directory.
type Disk interface {
	List() ([]storage.SegmentID, error)
	ListTopic(storage.TopicUID) ([]storage.SegmentID, error)
	ListRange(storage.RangeID) ([]storage.SegmentID, error)
}

// ListReplicas returns the local replicas of the ranges that may have changed. due must come from
// Join.
func ListReplicas(due watch.Changes, disk Disk) (out []storage.SegmentID, _ error) {
	if due.All {
		return disk.List()
	}
	for _, uid := range due.Topics {
		if due.Segments[uid] == nil {
			ids, err := disk.ListTopic(uid)
			if err != nil {
				return nil, err
			}
			out = append(out, ids...)
		}
		for _, changed := range due.Segments[uid] {
			ids, err := disk.ListRange(changed.Range)
			if err != nil {
				return nil, err
			}
			out = append(out, ids...)
		}
	}
	return out, nil
}

// WalkInterval returns the time between two walks over all local replicas: a second for each, but
// at least minInterval, and at most ten times that or an hour. Nothing announces that a file was
// lost or damaged, so a broker with few replicas looks often.
func WalkInterval(replicas int, minInterval time.Duration) time.Duration {
	return min(max(time.Duration(replicas)*time.Second, minInterval), 10*minInterval, maxFullScanInterval)
}
