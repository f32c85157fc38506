package fetch

import (
	"fmt"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// keyScope says which key cursors a call accepts and returns. The zero value refuses them all.
type keyScope struct {
	key      *storage.Position // of the call's filter, or nil
	converts bool              // start positions and ordinary cursors become key cursors
	anyKey   bool              // the call reads no records, and returns a cursor of the same key
}

var errOtherKey = fmt.Errorf("the cursor belongs to another key: keep a separate cursor for each key: %w",
	frontier.ErrMalformed)

// parseKeyScope returns the scope of a read. f may be nil.
func parseKeyScope(f *filter.Filter, wantsKeyCursor bool) (keyScope, error) {
	if f.HasKey() {
		return keyScope{key: new(storage.PositionOfKey(f.Key)), converts: wantsKeyCursor}, nil
	}
	if wantsKeyCursor {
		return keyScope{}, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "key_cursor needs filter.key")
	}
	return keyScope{}, nil
}

// check refuses the cursor of another key, which has passed this key's records without delivering
// them (INV-E1).
func (k keyScope) check(f *frontier.Frontier) error {
	switch {
	case f.Key == nil || k.anyKey:
		return nil
	case k.key == nil:
		return frontier.ErrKeyCursor
	case *k.key != *f.Key:
		return errOtherKey
	}
	return nil
}

// convert makes f a key cursor, if the call returns those.
func (k keyScope) convert(t *metadata.Topic, f *frontier.Frontier) {
	if k.converts {
		f.Follow(*k.key, metadata.Lineage{Topic: t})
	}
}

// needs reports whether the call's cursor must have an exact position for the keys of a slice.
func (k keyScope) needs(keys storage.Slice) bool { return !k.converts || keys.Holds(*k.key) }

// mayBeAt reports whether a position can lead to records of the call's key.
func (k keyScope) mayBeAt(t *metadata.Topic, p frontier.Position) bool {
	return k.key == nil || p.Slice.Holds(*k.key) || isPinned(t, p)
}
