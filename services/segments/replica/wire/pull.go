package wire

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/replication/catchup"
)

// sharesPerCall is how many small reads may take the place of a full-sized one.
const sharesPerCall = 8

// Puller fetches the data that this broker lacks of sealed segments from one other broker. All its
// reads share one catchup.Window. It is safe for concurrent use.
type Puller struct {
	peers  *rpc.Peers
	from   storage.BrokerID
	shares *semaphore.Weighted

	mu     sync.Mutex
	window catchup.Window
	stalls int // reads that have timed out
}

// NewPuller returns the puller for a broker. It does no I/O.
func NewPuller(peers *rpc.Peers, from storage.BrokerID) *Puller {
	return &Puller{peers: peers, from: from, shares: semaphore.NewWeighted(catchup.WindowCalls * sharesPerCall)}
}

// ReadRaw is Remote.ReadRaw, in as many requests as the window needs.
func (p *Puller) ReadRaw(
	ctx context.Context, id storage.SegmentID, pos int64, n int,
) (data []byte, total int64, err error) {
	for retry := pos > 0; ; {
		var piece []byte
		err := p.pull(ctx, n-len(data), func(ctx context.Context, r *Remote, limit int) (_ int, err error) {
			piece, total, err = r.ReadRaw(ctx, id, pos+int64(len(data)), limit)
			return len(piece), err
		})
		if retry && errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
			retry = false // the window has shrunk, and an error would discard what is copied so far
			continue
		}
		if err != nil {
			return nil, 0, err
		}
		retry = true
		if data == nil {
			data = piece
		} else {
			data = append(data, piece...)
		}
		if len(piece) == 0 || len(data) >= n || pos+int64(len(data)) >= total {
			return data, total, nil
		}
	}
}

// ReadFenced returns the next verified batches below limit of a fenced or sealed replica.
func (p *Puller) ReadFenced(
	ctx context.Context, id storage.SegmentID, from storage.Offset, limit storage.End,
) (batches []reader.Batch, err error) {
	err = p.pull(ctx, storage.MaxBatchBytes, func(ctx context.Context, r *Remote, maxBytes int) (size int, err error) {
		batches, _, err = r.Read(ctx, &intrav1.ReadRequest{
			Segment: rpc.SegmentKey(id), From: uint64(from), Limit: uint64(limit), MaxBytes: uint32(maxBytes),
			Fenced: true,
		})
		for i := range batches {
			size += len(batches[i].Data)
		}
		return size, err
	})
	return batches, err
}

// pull waits for room in the window, and then reads up to want bytes.
func (p *Puller) pull(ctx context.Context, want int, read func(context.Context, *Remote, int) (int, error)) error {
	window, stalls := p.snapshot()
	shares := min(1+want*sharesPerCall/window.Limit(), sharesPerCall)
	if err := p.shares.Acquire(ctx, int64(shares)); err != nil {
		return fmt.Errorf("wait to read from broker %s: %w: %w", p.from, storage.ErrUnavailable, err)
	}
	defer p.shares.Release(int64(shares))
	window, stallsNow := p.snapshot()
	if stallsNow != stalls { // otherwise a hung broker would cost each waiting read a timeout
		return fmt.Errorf("broker %s did not respond to another read: %w: %w",
			p.from, storage.ErrUnavailable, context.DeadlineExceeded)
	}
	r, err := NewRemote(p.peers, p.from)
	if err != nil {
		return err
	}
	limit := min(want, shares*window.Limit()/sharesPerCall)
	began, timeout := time.Now(), window.Timeout(limit)
	call, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	size, err := read(call, r, limit)
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case err == nil:
		p.window.Completed(size, time.Since(began))
	case time.Since(began) >= timeout-time.Millisecond && ctx.Err() == nil:
		// The other broker has the same deadline, rounded down to a millisecond, and may report it
		// before call is canceled.
		p.window.Failed()
		p.stalls++
		return fmt.Errorf("broker %s did not respond within %v: %w: %w",
			p.from, timeout, storage.ErrUnavailable, context.DeadlineExceeded)
	}
	return err
}

func (p *Puller) snapshot() (_ catchup.Window, stalls int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.window, p.stalls
}
