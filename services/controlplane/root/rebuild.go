package root

import (
	"bytes"
	"fmt"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// SetClaim replaces the claim on a bucket in an unpublished state that owns its
// Buckets. Only a cluster recovery edits a state outside the Raft log.
func (s *State) SetClaim(url string, c tiering.Claim) {
	b := s.bucket(s.claimURL(url))
	b.Claim = c
	s.putBucket(b)
}

// RaiseBuiltInFactor repeats a RaiseFactor that an unpublished state may have missed.
func (s *State) RaiseBuiltInFactor(to int) { s.builtInFactor = max(s.builtInFactor, to) }

// SetRawBytesTime repeats a SetLevel or an AdoptRawBytesTime that an unpublished state may have
// missed.
func (s *State) SetRawBytesTime(to storage.Time) { s.rawBytesTime = to }

// Snapshot prepares a snapshot of an edited state.
func (s *State) Snapshot() *Snapshot { return &Snapshot{s, s.Level} }

// Reload returns an edited state as a broker will load it: validated, and with
// the effective values of its policies. Errors: those of Machine.Restore.
func (s *State) Reload() (*State, error) {
	var image bytes.Buffer
	if err := s.Snapshot().Write(&image); err != nil {
		return nil, err
	}
	st, _, err := readSnapshot(&image, storage.CurrentLevel)
	if err != nil {
		return nil, fmt.Errorf("rebuild root: %w", err)
	}
	return st, nil
}
