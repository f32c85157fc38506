// Package healing rebuilds corrupt, truncated or missing replicas of sealed segments.
//
// Heal restores the local replica from other brokers, from the segment's object, or from parts of
// all of them. Assemble reports how much is recoverable, for an operator who must accept a loss.
//
// The package has no state, and its goroutines end with their call. A new replica is verified
// against the metadata before it is installed, so a crash leaves either the old or the new one.
package healing

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/repair/pacing"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

var pageBytes = sizes.Get("repair.page-bytes", 4<<20) // bytes that are read at a time

// Peer reads the replicas of another broker.
type Peer interface {
	// ReadRaw returns up to n unverified bytes at pos of a replica, and its total size. It
	// fails with storage.ErrUnavailable if the broker does not respond in time.
	ReadRaw(ctx context.Context, id storage.SegmentID, pos int64, n int) (data []byte, total int64, err error)
}

// Objects opens the objects of segments.
type Objects interface {
	// Open returns an unverified reader of the object, valid for one goroutine until ctx is done.
	// From Open and ReadAt, storage.ErrCorrupt is final and storage.ErrUnavailable is temporary.
	Open(ctx context.Context, seg *metadata.Segment) (io.ReaderAt, error)
}

// Deps are the collaborators of Healer.
type Deps struct {
	Self  storage.BrokerID
	Store *rangelog.Store
	// Peer returns a client for another broker, or storage.ErrUnavailable.
	Peer func(storage.BrokerID) (Peer, error)
	// Impaired reports whether a call to a broker is likely to fail.
	Impaired func(storage.BrokerID) bool
	// IsCopied reports whether a range holds the records of a mirror. It may be nil.
	IsCopied func(storage.RangeID) bool
	// Objects is nil without tiered storage.
	Objects Objects
	Limiter *pacing.Limiter // optional
	Logger  *slog.Logger
	// Pieces is how many pieces one repair holds at a time. Default 8.
	Pieces int64
}

// Healer verifies and rebuilds one broker's replicas of sealed segments. It is safe for concurrent
// use.
type Healer struct{ deps Deps }

// New returns a Healer. It does no I/O.
func New(deps Deps) *Healer { return &Healer{deps} }

// Recorded returns the end, size and digest that a replica of a sealed segment must have, after any
// accepted loss.
func Recorded(seg *metadata.Segment) rangelog.Recorded {
	end, bytes, digest := seg.Remaining()
	return rangelog.Recorded{End: end, Bytes: int64(bytes), Digest: digest}
}

// CheckCopy reads the whole local replica and compares it with the metadata. See
// rangelog.Store.CheckCopy.
func (c *Healer) CheckCopy(seg *metadata.Segment, pace func(n int) error) error {
	return c.deps.Store.VerifyReplica(seg.ID, Recorded(seg), pace)
}

// IsShort reports whether a broker confirms that its replica is missing or smaller than the
// segment. It reads no records.
func (c *Healer) IsShort(ctx context.Context, b storage.BrokerID, seg *metadata.Segment) bool {
	_, size, err := c.readRaw(ctx, b, seg.ID, 0, 1)
	return (err == nil && size < Recorded(seg).Bytes) || errors.Is(err, storage.ErrUnknownSegment)
}

// planCopies returns the sets of brokers to copy from, in order: all healthy ones together, and
// then each alone, because one may be corrupt. Impaired ones come last. Few repairs run at a time,
// so each timeout would delay all that follow.
func (c *Healer) planCopies(seg *metadata.Segment) (plan [][]storage.BrokerID) {
	var healthy, impaired []storage.BrokerID
	for _, b := range seg.Replicas {
		switch {
		case b == c.deps.Self:
		case c.deps.Impaired(b):
			impaired = append(impaired, b)
		default:
			healthy = append(healthy, b)
		}
	}
	if len(healthy) > 1 && Recorded(seg).Bytes > pieceBytes {
		plan = append(plan, healthy)
	}
	return slices.AppendSeq(plan, slices.Chunk(slices.Concat(healthy, impaired), 1))
}

// A repair that reads the bucket gets objectTimeout, plus the time that the
// segment takes at minObjectRate bytes per second.
const (
	objectTimeout = 10 * time.Second
	minObjectRate = 512 << 10
)

// Heal ensures that this broker has a verified replica of a sealed segment. It tries, in order, to
// rebuild the index, to copy another replica, to copy the object, and to combine them. An
// unreachable broker does not prove a loss (INV-R5), so if all fail, Heal changes nothing and
// returns storage.ErrUnavailable. It returns storage.ErrDiskFull if the copy lacks room.
func (c *Healer) Heal(ctx context.Context, seg *metadata.Segment) error {
	want := Recorded(seg)
	if _, err := c.deps.Store.RebuildIndex(seg.ID); err == nil && c.deps.Store.VerifyReplica(seg.ID, want, nil) == nil {
		return nil
	}
	if seg.Loss() != nil && c.deps.Store.InstallOwn(ctx, seg.ID, want) == nil {
		c.deps.Logger.InfoContext(ctx, "replica truncated after an accepted loss",
			"segment", seg.ID.String(), "bytes", want.Bytes)
		return nil
	}
	done, err := c.deps.Store.AdmitRepair(want.Bytes, blocksWrites(seg))
	if err != nil {
		return fmt.Errorf("repair %s: %w", seg.ID, err)
	}
	defer done()
	return c.copyReplica(ctx, seg, want)
}

// AdmitCatchUp claims the space that the local replica needs to reach the sealed end, until done is
// called. Errors: storage.ErrDiskFull.
func (c *Healer) AdmitCatchUp(seg *metadata.Segment) (done func(), _ error) {
	missing := Recorded(seg).Bytes - c.deps.Store.CountAllocatedBytes(seg.ID)
	// The catch-up of a thin segment completes the quorum of its seal, so it may use the reserve as
	// the seal would have.
	if missing <= 0 || blocksWrites(seg) {
		return func() {}, nil
	}
	// These bytes were admitted as writes, so they need not yield to staged transactions.
	return c.deps.Store.AdmitRepair(missing, true)
}

// blocksWrites reports whether producers can be waiting for more replicas of a segment.
func blocksWrites(seg *metadata.Segment) bool { return seg.BelowQuorum && seg.Object == nil }

// copyReplica is the part of Heal that needs other sources. No source has to be trusted: install
// compares each attempt with the metadata before it replaces the local file (INV-R13).
func (c *Healer) copyReplica(ctx context.Context, seg *metadata.Segment, want rangelog.Recorded) error {
	var errs []error
	var failed storage.BrokerID // it is not waited for again
	for _, sources := range c.planCopies(seg) {
		if slices.Contains(sources, failed) {
			continue
		}
		err := c.install(ctx, seg, func(w io.WriterAt) error { return c.copyFrom(ctx, sources, seg, w) })
		from := strings.Trim(fmt.Sprint(sources), "[]")
		if source, ok := errors.AsType[sourceError](err); ok {
			failed, from = cmp.Or(failed, source.broker), source.broker.String()
		}
		if err == nil {
			c.deps.Logger.InfoContext(ctx, "replica repaired",
				"segment", seg.ID.String(), "from", from, "bytes", want.Bytes)
			return nil
		}
		// Another source cannot help with a local failure.
		if errors.Is(err, storage.ErrDiskFull) || errors.Is(err, storage.ErrStorageFailed) || ctx.Err() != nil {
			return err
		}
		errs = append(errs, fmt.Errorf("from broker %s: %w", from, err))
	}
	if seg.Object != nil && c.deps.Objects != nil {
		// Few repairs run at a time, so a hung bucket would delay all of them.
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, objectTimeout+time.Duration(want.Bytes/minObjectRate)*time.Second)
		defer cancel()
		err := c.install(ctx, seg, func(w io.WriterAt) error {
			f, err := c.deps.Objects.Open(ctx, seg)
			if err == nil {
				piece := make([]byte, min(pieceBytes, want.Bytes+1))
				_, err = io.CopyBuffer(io.NewOffsetWriter(w, 0), io.NewSectionReader(f, 0, want.Bytes), piece)
			}
			return err
		})
		if err == nil {
			c.deps.Logger.InfoContext(ctx, "replica repaired from its object",
				"segment", seg.ID.String(), "bytes", want.Bytes)
			return nil
		}
		errs = append(errs, fmt.Errorf("from its object: %w", err))
	}
	// No single source is intact, but they may be corrupt in different places.
	err := c.install(ctx, seg, func(w io.WriterAt) error {
		_, err := c.assemble(ctx, seg, w)
		return err
	})
	if err == nil {
		c.deps.Logger.InfoContext(ctx, "replica repaired from several partial replicas",
			"segment", seg.ID.String(), "bytes", want.Bytes)
		return nil
	}
	errs = append(errs, fmt.Errorf("from all sources combined: %w", err))
	return fmt.Errorf("repair %s: no intact source is available; if this persists, `malachi segment resolve` "+
		"shows what is missing: %w: %w", seg.ID, storage.ErrUnavailable, errors.Join(errs...))
}
