package keyindex

import (
	"sort"

	"github.com/malachilog/malachi/storage"
)

// Run describes an immutable file with the entries of all records in a span.
type Run struct {
	Span
	Root Block // the last block of the file
}

// Bytes returns the size of the file.
func (r Run) Bytes() uint64 { return r.Root.End() }

// Narrow advances q to its next candidate, or else to the edge of the run. load is Block.Read,
// usually behind a cache. Errors: storage.ErrCorrupt, storage.ErrNewerFormat, and those of load.
func (r Run) Narrow(q *Query, load func(Block) ([]byte, error)) error {
	return q.narrow(r.Span, func(q Query) (nearest storage.Offset, found bool, _ error) {
		leaf, err := r.findLeaf(q, load)
		if err != nil {
			return 0, false, err
		}
		err = decodeLeaf(leaf, r.From, func(e Entry) bool {
			if e.Position == q.Position && q.Holds(e.Offset) {
				nearest, found = e.Offset, true
			}
			return e.Position <= q.Position && (q.Backward || !found)
		})
		return nearest, found, err
	})
}

// findLeaf returns the only leaf that can hold the result of q, or nil.
func (r Run) findLeaf(q Query, load func(Block) ([]byte, error)) ([]byte, error) {
	data, err := load(r.Root)
	for kind := byte(kindDirectory + 1); err == nil && kind > kindSection; {
		var n node
		if n, err = parseNode(data); err != nil {
			return nil, err
		} else if n.kind >= kind {
			return nil, errMalformed
		}
		// The children from first to before end overlap the entries that q looks for.
		low, high := Entry{q.Position, q.From}, Entry{q.Position, q.To}
		first := sort.Search(n.len(), func(i int) bool { return compareEntries(n.child(i).last, low) >= 0 })
		end := sort.Search(n.len(), func(i int) bool { return compareEntries(n.child(i).first, high) >= 0 })
		if first >= end || !n.mayHold(q.Position) {
			return nil, nil
		}
		kind = n.kind
		if q.Backward {
			first = end - 1
		}
		data, err = load(n.child(first).Block)
	}
	return data, err
}
