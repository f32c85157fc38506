package rangelog

import (
	"context"
	"fmt"

	"github.com/malachilog/malachi/storage"
)

// Rejoin verifies a follower's file after a restart and lets it accept appends again from its
// durable end. It is idempotent. It must not be used on the primary, which never resumes a segment
// after a restart. Errors: storage.ErrUnknownSegment, ErrFenced, ErrSealed, ErrDamaged,
// ErrStorageFailed, or ctx's error.
func (s *Store) Rejoin(ctx context.Context, id storage.SegmentID) error {
	if err := s.Failed(); err != nil {
		return fmt.Errorf("rejoin %s: %w", id, err)
	}
	r, err := s.lookupLive(id)
	if err != nil {
		return fmt.Errorf("rejoin: %w", err)
	}
	if err := r.lockAdmin(ctx); err != nil {
		return fmt.Errorf("rejoin %s: %w", id, err)
	}
	defer r.unlockAdmin()
	if err := s.verifyRestarted(r); err != nil {
		return fmt.Errorf("rejoin %s: %w", id, err)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := r.m.Rejoin(); err != nil {
		return fmt.Errorf("rejoin %s: %w", id, err)
	}
	return nil
}
