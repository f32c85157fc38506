package produce

import (
	"context"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// AppendMarker appends a key's erase marker to a range that can hold the key, or to a successor,
// and returns its location. The caller checks the grant and the feature level.
func (s *Service) AppendMarker(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, key []byte,
) (storage.RangeID, storage.Offset, error) {
	marker := batch.Record{Key: append([]byte{}, key...), Tombstone: true, Erase: true} // an empty key is not nil
	w, err := s.appendOwn(ctx, t, batch.Options{Pinned: r.Partition.Pinned, Slice: r.Slice}, &marker, 0)
	if err != nil {
		return storage.RangeID{}, 0, err
	}
	return w.rangeID, w.base, nil
}

// Checkpoint makes a range's primary write its producer table to the open segment, which it does
// before the segment's first batch. Consumers do not see the batch.
func (s *Service) Checkpoint(ctx context.Context, t *metadata.Topic, r *metadata.Range) error {
	_, err := s.appendOwn(ctx, t, batch.Options{Kind: batch.KindControl}, &batch.Record{}, r.Slice.First())
	return err
}

// appendOwn appends a record that no client may write.
func (s *Service) appendOwn(
	ctx context.Context, t *metadata.Topic, o batch.Options, r *batch.Record, keyless storage.Position,
) (_ *write, err error) {
	ctx, cancel := context.WithTimeout(ctx, defaultDeadline)
	defer cancel()
	var b batch.Builder
	r.Time = storage.Time(s.deps.Now().UnixNano())
	if err := b.Add(r, keyless); err != nil {
		return nil, err
	}
	w := &write{}
	if w.data, err = b.Build(nil, o); err != nil {
		return nil, err
	}
	if w.header, err = batch.ParseHeader(w.data); err != nil {
		return nil, err
	}
	c := newCall(s, t, []*write{w}, true)
	if o.Pinned {
		c.checkRange = requirePinned(true)
	}
	c.run(ctx)
	return w, requireAllStored([]*write{w}, w.state != rejected)
}
