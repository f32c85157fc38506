package sweep

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// maxImportAge is far longer than the call that imports a topic can take.
const maxImportAge = storage.Time(24 * time.Hour)

// discardAbandonedImports removes what interrupted restores and undeletes have left in the
// metadata, because it would borrow objects forever. An undelete is abandoned when its grace period
// ends, because it can no longer be repeated.
//
// Safety does not depend on the clock: the metadata either activates an import or discards it, and
// the sweep reads the borrowed objects afterwards.
func (s *Service) discardAbandonedImports(ctx context.Context) error {
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return fmt.Errorf("find interrupted restores: %w", err)
	}
	now, listDeletions := s.topics.Now(), sync.OnceValue(all.ListDeletions)
	for t := range all.Topics() {
		if t.State != metadata.TopicImporting {
			continue
		}
		isLateUndelete := slices.ContainsFunc(listDeletions(), func(d metadata.Deletion) bool {
			return metadata.IsUndeletedFrom(t.UID, d.UID) && now >= d.Grace.End(d.Time, storage.Time(s.cfg.Grace))
		})
		if !isLateUndelete && now-t.RestoreTime < maxImportAge {
			continue
		}
		if err := s.deps.ControlPlane.AbortImport(ctx, t); err == nil {
			s.log.WarnContext(ctx, "discarded an interrupted restore or undelete",
				"topic", t.Name, "uid", t.UID.String())
		} else if !errors.Is(err, storage.ErrConflict) {
			return err
		}
	}
	return nil
}
