package compactor

import (
	"context"
	"slices"
	"strings"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering/manifest"
)

// ListTablesBeforeMarkers returns the consumer groups of the Iceberg tables that have yet to apply
// an erase marker of a topic. t must come from a linearizable read.
func (s *Service) ListTablesBeforeMarkers(ctx context.Context, t *metadata.Topic) (groups []string, _ error) {
	if len(t.Compaction.Erasures)+len(t.Compaction.Markers) == 0 {
		return nil, nil
	}
	in, err := s.readInput(ctx, t)
	if err != nil {
		return nil, err
	}
	mayAddMarkers := len(in.topic.Compaction.ListSearching()) > 0
	for _, g := range in.groups {
		if strings.HasPrefix(g.Name, compaction.TableGroupPrefix) && (mayAddMarkers || isBeforeMarker(in.topic, g)) {
			groups = append(groups, g.Name)
		}
	}
	return groups, nil
}

// IsMarkerFinal reports whether an erase marker by itself deletes records, because the topic is
// compacted or has a table. t must come from a linearizable read.
func (s *Service) IsMarkerFinal(ctx context.Context, t *metadata.Topic) (bool, error) {
	if s.deps.Topics.Policy(t).Compaction {
		return true, nil
	}
	tables, _, err := s.deps.ControlPlane.ReadGroups(ctx, t.Name, compaction.TableGroupPrefix, "", 1)
	return len(tables) > 0, err
}

func isBeforeMarker(t *metadata.Topic, g manifest.GroupPosition) bool {
	p := plan{topic: t, groups: []manifest.GroupPosition{g}}
	return slices.ContainsFunc(t.Ranges(), func(r *metadata.Range) bool {
		// A trimmed marker counts too, because the table must learn of that gap.
		markers := t.Compaction.ListMarkers(r.ID, 0, storage.MaxOffset)
		return len(markers) > 0 && p.hasGroupBefore(&rangePlan{Range: r}, slices.Max(markers)+1)
	})
}
