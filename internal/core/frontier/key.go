package frontier

import (
	"fmt"
	"slices"

	"github.com/malachilog/malachi/storage"
)

// In an elastic topic, the records of one key are in a chain of ranges, each a child of the one
// before. The key's consumer therefore needs only one position.
//
// Pinned ranges can each hold any key, so among them the consumer keeps all positions. A topic
// changes between the two kinds of ranges only through one range that covers the whole keyspace.
// There, one position is also a whole frontier, and neither form needs to be converted.

// Follow restricts f to the records of one key. f must fit v, and must not follow another key.
func (f *Frontier) Follow(key storage.Position, v View) {
	f.Key = &key
	f.narrow(v)
}

// IsNarrow reports whether f has only the position of its key.
func (f *Frontier) IsNarrow() bool { return f.Key != nil && len(f.Positions) == 1 }

// narrow drops the positions that cannot lead to f's key, and reports whether there were any.
func (f *Frontier) narrow(v View) bool {
	if f.Key == nil || f.IsNarrow() {
		return false
	}
	i := slices.IndexFunc(f.Positions, func(p Position) bool { return p.Slice.Holds(*f.Key) })
	if i < 0 {
		return false
	}
	// A range that a restore has lost may have been pinned.
	r, ok := v.Range(f.Positions[i].Range)
	if !ok || r.Pinned || r.Gone {
		return false
	}
	f.Positions = []Position{{Range: r.ID, Slice: r.Slice, Offset: f.Positions[i].Offset}}
	f.Rotation = 0
	return true
}

// checkNarrow is Check for a frontier with only the position of its key.
func (f *Frontier) checkNarrow() error {
	if err := f.CheckPart(); err != nil {
		return err
	}
	if !f.Positions[0].Slice.Holds(*f.Key) {
		return fmt.Errorf("the position does not hold the cursor's key: %w", ErrMalformed)
	}
	return nil
}
