// Package heal makes copies of sealed segments whole again.
//
// A copy rots, gets shorter, or is missing. Heal brings this broker's own copy back to what is recorded: from another broker's copy, from the segment's object, or from
// parts of all of them. Assemble says what all of them hold together, for an operator who has to give up the rest.
//
// It starts no goroutine and keeps no state. A copy is compared with the record before it takes its place, so a crash leaves the old copy or the new one.
package heal

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
)

const (
	pageBytes   = 4 << 20         // bytes that are read at a time
	readTimeout = 5 * time.Second // bounds one read from another broker
)

// Peer reads the copies of another broker.
type Peer interface {
	// ReadRaw returns up to n bytes of a copy from pos on, and how many it has. Nothing of it is verified.
	ReadRaw(ctx context.Context, id storage.SegmentID, pos int64, n int) (data []byte, total int64, err error)
}

// Objects opens the objects of segments.
type Objects interface {
	// Open opens the object as the file that a copy is, for one goroutine and as long as ctx lives. Nothing of it is verified. storage.ErrCorrupt, also of
	// ReadAt, is definite; storage.ErrUnavailable says nothing about the object.
	Open(ctx context.Context, seg *metadata.Segment) (io.ReaderAt, error)
}

// Deps are the collaborators of Copies.
type Deps struct {
	Self  storage.BrokerID
	Store *rangelog.Store
	// Peer returns the way to another broker, or storage.ErrUnavailable.
	Peer func(storage.BrokerID) (Peer, error)
	// Objects is nil if there are none.
	Objects Objects
	Logger  *slog.Logger
}

// Copies are one broker's copies of sealed segments. Its methods are safe for concurrent use.
type Copies struct{ deps Deps }

// New returns the copies of a broker. It does no I/O.
func New(deps Deps) *Copies { return &Copies{deps} }

// Recorded is what the record of a sealed segment says of its copies, less what was given up.
func Recorded(seg *metadata.Segment) rangelog.Recorded {
	end, bytes, digest := seg.Remaining()
	return rangelog.Recorded{End: end, Bytes: int64(bytes), Digest: digest}
}

// CheckCopy reads the own copy of a sealed segment whole and compares it with the record. See rangelog.Store.CheckCopy.
func (c *Copies) CheckCopy(seg *metadata.Segment, pace func(n int) error) error {
	return c.deps.Store.VerifyReplica(seg.ID, Recorded(seg), pace)
}

// A repair that reads the bucket gets objectTimeout, plus the time that the
// segment takes at minObjectRate bytes per second.
const (
	objectTimeout = 10 * time.Second
	minObjectRate = 512 << 10
)

// Heal puts a proved copy of a sealed segment on this broker's disk, if there is none: an index that has rotted is built anew from the own
// batches; else the copy comes from the first broker of the set that has an intact one. A broker that does not answer is no proof that its copy is
// gone (INV-R5): then the error is storage.ErrUnavailable, and nothing has changed.
func (c *Copies) Heal(ctx context.Context, seg *metadata.Segment) error {
	want := Recorded(seg)
	if _, err := c.deps.Store.RebuildIndex(seg.ID); err == nil && c.deps.Store.VerifyReplica(seg.ID, want, nil) == nil {
		return nil
	}
	if seg.Loss() != nil && c.deps.Store.InstallOwn(ctx, seg.ID, want) == nil {
		c.deps.Logger.InfoContext(ctx, "copy cut to what is left of its segment", "segment", seg.ID.String(), "bytes", want.Bytes)
		return nil
	}
	var errs []error
	for _, b := range seg.Replicas {
		if b == c.deps.Self {
			continue
		}
		there, err := c.deps.Peer(b)
		if err == nil {
			err = c.deps.Store.Install(ctx, seg.ID, want, func(w io.WriterAt) error { return copyFrom(ctx, there, seg.ID, want.Bytes, w) })
		}
		if err == nil {
			c.deps.Logger.InfoContext(ctx, "copy healed", "segment", seg.ID.String(), "from", b.String(), "bytes", want.Bytes)
			return nil
		}
		if errors.Is(err, storage.ErrDiskFull) || errors.Is(err, storage.ErrStorageFailed) || ctx.Err() != nil {
			return err
		}
		errs = append(errs, fmt.Errorf("from broker %s: %w", b, err))
	}
	if seg.Object != nil && c.deps.Objects != nil {
		// Repairs run one at a time, so a hung bucket would delay all of them.
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, objectTimeout+time.Duration(want.Bytes/minObjectRate)*time.Second)
		defer cancel()
		err := c.deps.Store.Install(ctx, seg.ID, want, func(w io.WriterAt) error {
			f, err := c.deps.Objects.Open(ctx, seg)
			if err == nil {
				_, err = io.Copy(io.NewOffsetWriter(w, 0), io.NewSectionReader(f, 0, want.Bytes))
			}
			return err
		})
		if err == nil {
			c.deps.Logger.InfoContext(ctx, "copy healed from its object", "segment", seg.ID.String(), "bytes", want.Bytes)
			return nil
		}
		errs = append(errs, fmt.Errorf("from its object: %w", err))
	}
	err := c.deps.Store.Install(ctx, seg.ID, want, func(w io.WriterAt) error {
		_, err := c.assemble(ctx, seg, w)
		return err
	})
	if err == nil {
		c.deps.Logger.InfoContext(ctx, "copy healed from parts of several copies", "segment", seg.ID.String(), "bytes", want.Bytes)
		return nil
	}
	errs = append(errs, fmt.Errorf("from parts of all: %w", err))
	return fmt.Errorf("heal %s: no other copy proves intact now: %w: %w", seg.ID, storage.ErrUnavailable, errors.Join(errs...))
}

// copyFrom copies the header and batches of another broker's copy.
func copyFrom(ctx context.Context, there Peer, id storage.SegmentID, bytes int64, w io.WriterAt) error {
	for pos := int64(0); pos < bytes; {
		data, total, err := readRemote(ctx, there, id, pos, int(min(pageBytes, bytes-pos)))
		if err != nil {
			return err
		}
		n := int64(len(data))
		if total < bytes || n == 0 || pos+n > bytes {
			return fmt.Errorf("its copy has %d bytes, recorded are %d: %w", total, bytes, storage.ErrCorrupt)
		}
		if _, err := w.WriteAt(data, pos); err != nil {
			return err
		}
		pos += n
	}
	return nil
}

func readRemote(ctx context.Context, there Peer, id storage.SegmentID, pos int64, n int) (data []byte, total int64, err error) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	return there.ReadRaw(ctx, id, pos, n)
}
