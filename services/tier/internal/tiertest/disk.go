package tiertest

import (
	"bytes"
	"context"
	"io"
	"maps"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

// OpenSealed implements tier.Disk.
func (b *Broker) OpenSealed(id storage.SegmentID) (io.ReaderAt, int64, func(), error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	file, ok := b.Disk[id]
	if !ok {
		return nil, 0, nil, storage.ErrUnknownSegment
	}
	return bytes.NewReader(file), int64(len(file)), func() {}, nil
}

// Info implements tier.Disk.
func (b *Broker) Info(id storage.SegmentID) (rangelog.Info, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.InfoCalls.Add(1)
	first, ok := b.First[id]
	if !ok {
		return rangelog.Info{}, storage.ErrUnknownSegment
	}
	return rangelog.Info{ID: id, First: first}, nil
}

// List implements tier.Disk.
func (b *Broker) List() ([]storage.SegmentID, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Collect(maps.Keys(b.Disk)), nil
}

// ListTopic implements tier.Disk.
func (b *Broker) ListTopic(uid storage.TopicUID) ([]storage.SegmentID, error) {
	all, err := b.List()
	return slices.DeleteFunc(all, func(id storage.SegmentID) bool { return id.Range.Topic != uid }), err
}

// ListRange implements tier.Disk.
func (b *Broker) ListRange(r storage.RangeID) ([]storage.SegmentID, error) {
	all, err := b.List()
	return slices.DeleteFunc(all, func(id storage.SegmentID) bool { return id.Range != r }), err
}

// Damaged implements tier.Disk.
func (b *Broker) Damaged(id storage.SegmentID) { b.Do(func() { b.damaged = append(b.damaged, id) }) }

// SpaceToFree implements tier.Disk.
func (b *Broker) SpaceToFree() (n uint64) {
	b.Do(func() { n = b.BytesToFree })
	return n
}

// FreeBytes implements tier.Disk.
func (b *Broker) FreeBytes() (n uint64, known bool) {
	b.Do(func() { n = b.Free })
	return n, n > 0
}

// Appended implements tier.Disk.
func (b *Broker) Appended() uint64 { return 0 }

// Drop implements tier.Disk.
func (b *Broker) Drop(_ context.Context, id storage.SegmentID) error {
	b.Do(func() { delete(b.Disk, id) })
	return nil
}

// Check implements tier.Disk.
func (b *Broker) Check(seg *metadata.Segment) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if !bytes.Equal(b.Disk[seg.ID], b.Made[seg.ID].File) {
		return storage.ErrCorrupt
	}
	return nil
}
