package groups

import (
	"context"

	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/storage"
)

// CountBacklogs returns the uncommitted records of each group by range, without reading a record.
// A group's result is nil if the primary of one of its ranges has not responded.
func (s *Service) CountBacklogs(ctx context.Context, groups []controlplane.NamedGroup) []map[storage.RangeID]uint64 {
	ends := s.deps.Fetch.ReadEnds(ctx, listTopics(groups)...)
	backlogs := make([]map[storage.RangeID]uint64, len(groups))
	for i, shown := range s.present(groups) {
		lag := measureGroup(groups[i].Topic, shown, ends)
		if lag.total.Incomplete {
			continue
		}
		backlogs[i] = make(map[storage.RangeID]uint64, len(lag.ranges))
		for id, b := range lag.ranges {
			backlogs[i][id] = b.Records
		}
	}
	return backlogs
}
