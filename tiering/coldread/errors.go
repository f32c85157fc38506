package coldread

import (
	"errors"
	"fmt"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// ErrGone means that the object does not exist. It may be deleted, replaced or not yet visible, so
// the caller should reread the metadata. It never means end of data. It wraps
// storage.ErrStaleRoute.
var ErrGone = fmt.Errorf("the segment's object was not found: %w", storage.ErrStaleRoute)

// Missing is ErrGone with the object's key and the store's error.
type Missing struct {
	Key string
	Why error
}

func (m *Missing) Error() string { return fmt.Sprintf("object %q: %v: %v", m.Key, ErrGone, m.Why) }

// Unwrap returns ErrGone and the store's error.
func (m *Missing) Unwrap() []error { return []error{ErrGone, m.Why} }

// UnreachableError reports that an object's bucket could not be accessed.
type UnreachableError struct {
	Bucket string // URL
	Why    error
}

func (a *UnreachableError) Error() string { return fmt.Sprintf("bucket %s: %v", a.Bucket, a.Why) }

// Unwrap gives the reason.
func (a *UnreachableError) Unwrap() error { return a.Why }

var errStalled = errors.New("timed out waiting for data from the store")

// Damage reports object data that is corrupt or belongs to another segment. None of it was served.
// It matches only storage.ErrCorrupt; Reason is not unwrapped, because it could be mistaken for a
// caller error.
type Damage struct {
	Key    string
	Pos    int64 // in the object
	Reason error
}

func (d *Damage) Error() string {
	return fmt.Sprintf("object %q: damage at byte %d: %v", d.Key, d.Pos, d.Reason)
}

// Unwrap gives storage.ErrCorrupt.
func (d *Damage) Unwrap() error { return storage.ErrCorrupt }

// damageError wraps cause in a *Damage, unless it is storage.ErrNewerFormat.
func damageError(key string, pos int64, cause error) error {
	if errors.Is(cause, storage.ErrNewerFormat) {
		return fmt.Errorf("object %q at byte %d: %w", key, pos, cause)
	}
	return &Damage{Key: key, Pos: pos, Reason: cause}
}

func damagef(key string, pos int64, format string, args ...any) error {
	return &Damage{Key: key, Pos: pos, Reason: fmt.Errorf(format, args...)}
}

// mapStoreError converts a failed read at pos to a storage error.
func mapStoreError(o *Object, pos int64, err error) error {
	switch {
	case errors.Is(err, objectstore.ErrNotFound):
		return fmt.Errorf("read segment %s: %w", o.ID, &Missing{Key: o.Key, Why: err})
	case errors.Is(err, objectstore.ErrRange), errors.Is(err, storage.ErrCorrupt): // truncated, or a different object
		return &Damage{Key: o.Key, Pos: pos, Reason: err}
	case errors.Is(err, storage.ErrInvalid): // the store request was invalid, not the caller's
		// Not wrapped: it would read as the caller's fault.
		return fmt.Errorf("read segment %s: %w: %s", o.ID, storage.ErrUnavailable, err.Error())
	}
	return fmt.Errorf("read segment %s: %w: %w", o.ID, storage.ErrUnavailable, err)
}
