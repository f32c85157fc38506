package produce

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce/holders"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
)

// AppendMarker appends a key's erase marker to a range that can hold the key, or to a successor,
// and returns its location. The caller checks the grant.
func (s *Service) AppendMarker(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, key []byte, headers ...batch.RecordHeader,
) (compaction.Appended, error) {
	marker := batch.Record{Key: append([]byte{}, key...), Tombstone: true, Erase: true} // an empty key is not nil
	options := batch.Options{Pinned: r.Partition.Pinned, Slice: r.Slice}
	if len(headers) > 0 {
		// Released brokers and SDKs reject a record with both. The erasure does not need the flag,
		// because it names the marker by its offset, and consumers recognize the producer.
		marker.Headers, marker.Erase = headers, false
		var random [8]byte
		_, _ = rand.Read(random[:]) // it never fails
		options.Producer = batch.MarkerProducer(random)
	}
	return s.appendOwn(ctx, t, options, &marker, 0)
}

// Checkpoint makes a range's primary write its producer table to the open segment, which it does
// before the segment's first batch. It returns the location of a batch that consumers do not see.
// It also works on full disks, because a deletion that frees them can depend on it.
func (s *Service) Checkpoint(ctx context.Context, t *metadata.Topic, r *metadata.Range) (compaction.Appended, error) {
	control := batch.Options{Kind: batch.KindControl}
	at, err := s.appendOwn(ctx, t, control, &batch.Record{}, r.Slice.First())
	if errors.Is(err, storage.ErrDiskFull) && s.deps.OpenInReserve(ctx, r.ID) == nil {
		return s.appendOwn(ctx, t, control, &batch.Record{}, r.Slice.First())
	}
	return at, err
}

// FindHolders returns the partitions that hold a key. The topic must have several partitions. It
// returns storage.ErrTooLarge if it cannot search all records in half of the call's time.
func (s *Service) FindHolders(ctx context.Context, t *metadata.Topic, key []byte) (partition.Holders, error) {
	limit := maxDeadline / 2
	if at, bounded := ctx.Deadline(); bounded {
		limit = min(limit, time.Until(at)/2)
	}
	found, err := s.findHolders(ctx, t,
		holders.Query{Keys: [][]byte{key}, Owner: admission.From(ctx).Owner(), Limit: limit})
	if err == nil && !found.Complete {
		err = fmt.Errorf("the search of topic %s is incomplete: %w", t.Name, storage.ErrTooLarge)
	}
	return found.Keys[string(key)], err
}

// appendOwn appends a record that no client may write.
func (s *Service) appendOwn(
	ctx context.Context, t *metadata.Topic, o batch.Options, r *batch.Record, keyless storage.Position,
) (compaction.Appended, error) {
	ctx, cancel := context.WithTimeout(ctx, defaultDeadline)
	defer cancel()
	var b batch.Builder
	r.Time = storage.Time(s.deps.Now().UnixNano())
	if err := b.Add(r, keyless); err != nil {
		return compaction.Appended{}, err
	}
	w, err := buildWrite(&b, o)
	if err != nil {
		return compaction.Appended{}, err
	}
	newCall(s, t, []*write{w}, true).run(ctx)
	at := compaction.Appended{Range: w.rangeID, Offset: w.base, Time: w.appendTime}
	return at, requireAllStored([]*write{w}, w.state != rejected)
}

func buildWrite(b *batch.Builder, o batch.Options) (*write, error) {
	data, err := b.Build(nil, o)
	if err != nil {
		return nil, err
	}
	header, err := batch.ParseHeader(data)
	return &write{data: data, header: header}, err
}
