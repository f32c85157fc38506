package upkeep

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// finishEvery is how often a broker looks at its own replicas though nothing has changed.
const finishEvery = 5 * time.Second

// finishConcurrency are so many replicas at a time: one that is brought to its end from another broker takes long, and appends wait for the outcome of others.
const finishConcurrency = 8

// FinishLoop keeps what lies on this broker's disk as recorded: on every change, and every few seconds.
func (u *Upkeep) FinishLoop(ctx context.Context) {
	w := u.deps.ControlPlane.Watch()
	defer w.Close()
	all := time.NewTicker(finishEvery)
	defer all.Stop()
	for {
		u.Finish(ctx)
		u.settled.Store(true)
		select {
		case <-ctx.Done():
			return
		case <-all.C:
		case <-w.C():
			w.Take()
		}
	}
}

// Settled reports whether every replica that this broker found at its start has been looked at: those of open segments follow again.
func (u *Upkeep) Settled() bool { return u.settled.Load() }

// Finish carries out on this broker's disk what is recorded: a replica of a sealed segment is brought to its end and gets its footer,
// one of an abandoned segment is dropped. What no record speaks of is left alone.
func (u *Upkeep) Finish(ctx context.Context) {
	var g errgroup.Group
	g.SetLimit(finishConcurrency)
	for _, id := range u.deps.Store.Live() {
		g.Go(func() error { u.finishReplica(ctx, id); return nil })
	}
	_ = g.Wait()
}

func (u *Upkeep) finishReplica(ctx context.Context, id storage.SegmentID) {
	t, ok := u.deps.ControlPlane.CachedTopicByUID(id.Range.Topic)
	if !ok || t.State == metadata.TopicDeleting {
		return
	}
	seg := t.Segment(id)
	if seg == nil {
		return
	}
	var err error
	switch seg.State {
	case metadata.SegmentSealed:
		err = u.sealReplica(ctx, seg)
	case metadata.SegmentAbandoned:
		u.deps.Local.ResolveAsUnknown(id, seg.End) // nothing is in it: what waits here is refused, and goes to the next one
		err = u.deps.Own.Drop(ctx, id)
	case metadata.SegmentOpen:
		switch {
		case u.deps.Local.Fenced(id): // by a pass that has not recorded a seal: it is at work, or nobody goes on with it
			u.deps.RequestSeal(id, replication.ReasonFenced)
		case seg.Primary() != u.deps.Self && slices.Contains(seg.Replicas, u.deps.Self):
			err = u.deps.Local.Rejoin(ctx, id) // after a restart; else it costs nothing
		}
	}
	switch {
	case err == nil, ctx.Err() != nil, errors.Is(err, storage.ErrUnknownSegment), errors.Is(err, storage.ErrFenced), errors.Is(err, storage.ErrSealed):
	case errors.Is(err, storage.ErrUnavailable), errors.Is(err, storage.ErrOverloaded), errors.Is(err, storage.ErrDiskFull):
		u.deps.Logger.DebugContext(ctx, "replica is not finished yet", "segment", id.String(), "error", err)
	case seg.State == metadata.SegmentSealed && (errors.Is(err, storage.ErrDamaged) || errors.Is(err, storage.ErrCorrupt)):
		u.deps.Logger.WarnContext(ctx, "own copy is damaged: it is healed from another one", "segment", id.String(), "error", err)
		u.Damaged(id)
	default:
		u.deps.Logger.ErrorContext(ctx, "replica could not be finished as recorded", "segment", id.String(), "error", err)
	}
}

// sealReplica seals the own replica at the recorded end. One that no pass has fenced is fenced first: the record says that it is closed. One that is
// short is brought to the end from another copy.
func (u *Upkeep) sealReplica(ctx context.Context, seg *metadata.Segment) error {
	end, _, digest := seg.Remaining()
	if !seg.HasData() { // everything was given up: there is nothing that this copy could hold
		return u.deps.Own.Drop(ctx, seg.ID)
	}
	if seg.Thin || seg.SealReason == metadata.SealOperator {
		u.deps.Local.ResolveAsUnknown(seg.ID, end)
	}
	err := u.deps.Own.Seal(ctx, seg.ID, end, digest)
	if errors.Is(err, storage.ErrConflict) {
		if _, ferr := u.deps.Own.Fence(ctx, seg.ID, nil); ferr != nil {
			return ferr
		}
		err = u.deps.Own.Seal(ctx, seg.ID, end, digest)
	}
	if !errors.Is(err, storage.ErrGap) {
		return err
	}
	if _, ferr := u.deps.Own.Fence(ctx, seg.ID, nil); ferr != nil { // it verifies a restarted replica before it is extended
		return ferr
	}
	for _, b := range seg.Replicas {
		if b == u.deps.Self {
			continue
		}
		_, _, xerr := u.deps.Own.Extend(ctx, seg.ID, b, end)
		if xerr == nil {
			return u.deps.Own.Seal(ctx, seg.ID, end, digest)
		}
		if !errors.Is(xerr, rpc.ErrHolderFailed) {
			return xerr
		}
		u.deps.Logger.DebugContext(ctx, "copy is not finished from there", "segment", seg.ID.String(), "broker", b.String(), "error", xerr)
	}
	return fmt.Errorf("copy of %s is short of its recorded end, and no other copy can be read now: %w", seg.ID, storage.ErrUnavailable)
}
