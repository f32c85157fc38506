package rpc

import (
	"context"
	"io"
	"runtime"
	"sync"

	"connectrpc.com/connect/v2/connectgzip"
)

// gunzip is Connect's gzip compressor with limited concurrent decompression, because input can
// expand a thousandfold. Connect enforces the message size limit, and chargeDecompressed accounts
// for the result.
type gunzip struct {
	*connectgzip.Compressor
	slots chan struct{}
}

func newGunzip() gunzip { return gunzip{connectgzip.New(), make(chan struct{}, runtime.GOMAXPROCS(0))} }

// Decompress implements connect.Compressor. The input is already buffered, so a slot is held only
// for CPU work.
func (g gunzip) Decompress(src io.Reader) (io.ReadCloser, error) {
	g.slots <- struct{}{}
	done := sync.OnceFunc(func() { <-g.slots })
	r, err := g.Compressor.Decompress(src)
	if err != nil {
		done()
		return nil, err
	}
	return inflating{r, done}, nil
}

type inflating struct {
	io.ReadCloser
	done func()
}

// Close implements io.Closer.
func (r inflating) Close() error {
	defer r.done()
	return r.ReadCloser.Close()
}

// chargeDecompressed raises the call's body reservation to the decompressed size, or returns
// errBodyBudget.
func chargeDecompressed(ctx context.Context, bytes int) error {
	h, ok := ctx.Value(bodyReservationKey{}).(*bodyReservation)
	if !ok || h.tryGrow(int64(bytes)-h.taken.Load()) {
		return nil
	}
	return errBodyBudget
}
