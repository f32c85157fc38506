package controlplane

import (
	"context"
	"fmt"
	"maps"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/recovery"
)

// After each copy, the next waits for copyInterval, and for as long as the copy would take at
// copyBytesPerSecond. That bounds the disk writes for metadata of any size.
const (
	copyInterval       = time.Second
	copyBytesPerSecond = 64 << 10
	copyRetryInterval  = 30 * time.Second
)

// metadataCopier maintains the recovery.Copy of a cluster's only broker.
type metadataCopier struct {
	core *Core

	turn      chan struct{}     // holds a token during an update, and guards the fields below
	saved     recovery.Metadata // what this process has last written
	isRemoved bool
}

// run updates the copy until ctx is done.
func (m *metadataCopier) run(ctx context.Context) {
	for wait := time.Duration(0); pause.For(ctx, wait) == nil; {
		size, err := m.update(ctx, false)
		wait = copyInterval + time.Duration(size)*time.Second/copyBytesPerSecond
		if err != nil && ctx.Err() == nil {
			m.core.log.WarnContext(ctx, "failed to update the copy of the metadata; will retry", "err", err)
			wait = copyRetryInterval
		}
	}
}

// update saves the metadata if it has changed, and returns the bytes that it wrote. It removes the
// copy if the cluster has other brokers. With mustReplace, it also removes a copy that it cannot
// bring up to date.
func (m *metadataCopier) update(ctx context.Context, mustReplace bool) (size int64, err error) {
	if m.core.deps.Data == nil {
		return 0, nil
	}
	select {
	case m.turn <- struct{}{}:
		defer func() { <-m.turn }()
	case <-ctx.Done():
		return 0, ctx.Err()
	}
	if len(m.core.CachedState().Brokers) > 1 && m.core.registered.Load() {
		return 0, m.remove()
	}
	now, isComplete := m.capture()
	if isComplete {
		size, err = m.save(now)
	}
	if mustReplace && (!isComplete || err != nil) {
		return 0, m.remove()
	}
	return size, err
}

// capture returns the state of all groups. That is incomplete while a replica replays its log, and
// must then not replace a newer copy.
func (m *metadataCopier) capture() (_ recovery.Metadata, isComplete bool) {
	now := recovery.Metadata{Root: m.core.CachedState(), Vnodes: map[uint32]*metadata.View{}}
	for _, v := range now.Root.Ring.Vnodes {
		r := m.core.replicaOf(v.ID)
		if !r.settled.Load() && !v.IsPreparing() {
			return now, false
		}
		now.Vnodes[v.ID] = r.view.Load()
	}
	// A split that began meanwhile could have moved topics to a vnode that is not in this ring.
	hasSameRing := m.core.CachedState().Ring.NextID() == now.Root.Ring.NextID()
	return now, hasSameRing && len(now.Root.Brokers) == 1 && m.core.registered.Load()
}

func (m *metadataCopier) save(now recovery.Metadata) (size int64, err error) {
	if now.Root == m.saved.Root && maps.Equal(now.Vnodes, m.saved.Vnodes) { // states are immutable
		return 0, nil
	}
	m.isRemoved = false
	size, err = recovery.Copy{Metadata: now, Time: m.core.deps.Now()}.Save(m.core.deps.Data)
	if err != nil {
		return 0, fmt.Errorf("write %s: %w", recovery.CopyFile, err)
	}
	m.saved = now
	return size, nil
}

func (m *metadataCopier) remove() error {
	if m.isRemoved {
		return nil
	}
	m.saved = recovery.Metadata{}
	if err := recovery.RemoveCopy(m.core.deps.Data); err != nil {
		return fmt.Errorf("remove %s: %w", recovery.CopyFile, err)
	}
	m.isRemoved = true
	return nil
}
