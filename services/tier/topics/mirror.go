package topics

import (
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// findSettingsTime returns tiering.Policy.KnownUntil. The source of a copying mirror may keep more
// by now than when a copier last read its settings. A stale cache only makes the time earlier.
func (v *View) findSettingsTime(t *metadata.Topic) storage.Time {
	if t.Partitions.Mirror.State != partition.Copying {
		return 0
	}
	report, _ := mirror.FindReport(v.CachedGroup(metadata.GroupID{Topic: t.UID, Name: mirror.ReportGroup}), 0)
	// A copier changes the settings before it reports their time, so t must not be the older one.
	if cached, exists := v.CachedTopicByUID(t.UID); !exists || cached.MetaVersion != t.MetaVersion {
		return t.CreateTime
	}
	return max(report.SettingsRead, t.CreateTime)
}
