package wire

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"testing"
	"testing/synctest"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// Any input ends with the connection, without a panic or a hang.
func FuzzServeStream(f *testing.F) {
	one := encodeFrame(f, &intrav1.SegmentAppend{Batches: [][]byte{[]byte("batch")}})
	f.Add(one)
	f.Add(bytes.Repeat(one, 3*Window))
	f.Add(one[:len(one)-1])
	f.Fuzz(func(t *testing.T, input []byte) {
		primary, follower := net.Pipe()
		var peer sync.WaitGroup
		peer.Go(func() { _, _ = io.Copy(io.Discard, primary) })
		peer.Go(func() { _, _ = primary.Write(input); _ = primary.Close() })
		s := &Receiver{Queue: func(*intrav1.ShipRequest, *sync.WaitGroup) *intrav1.ShipResponse {
			return &intrav1.ShipResponse{}
		}}
		s.Serve(t.Context(), follower)
		_ = follower.Close()
		peer.Wait()
	})
}

func TestHungDiskHoldsBoundedMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var hung []*sync.WaitGroup
		s := &Receiver{Queue: func(_ *intrav1.ShipRequest, durable *sync.WaitGroup) *intrav1.ShipResponse {
			durable.Add(1)
			hung = append(hung, durable)
			return &intrav1.ShipResponse{}
		}}
		const size, others = 1 << 20, maxHeldBytes - 40<<20
		s.held.Store(others)
		frame := encodeFrame(t, &intrav1.SegmentAppend{Batches: [][]byte{make([]byte, size)}})
		for range 50 { // a primary times out, reconnects and resends
			primary, follower := net.Pipe()
			go func() { _, _ = primary.Write(frame); _ = primary.Close() }()
			s.Serve(t.Context(), follower)
			_ = follower.Close()
		}
		if len(hung) == 0 || len(hung) > 40 {
			t.Errorf("%d requests of 1 MiB are held", len(hung))
		}
		for _, durable := range hung {
			durable.Done()
		}
		synctest.Wait()
		if s.held.Load() != others {
			t.Errorf("%d bytes are still counted", s.held.Load()-others)
		}
	})
}

func TestHungDiskHoldsBoundedUnaryCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var hung []*sync.WaitGroup
		req := &intrav1.ShipRequest{Appends: []*intrav1.SegmentAppend{{Batches: [][]byte{[]byte("batch")}}}}
		s := &Receiver{Queue: func(got *intrav1.ShipRequest, durable *sync.WaitGroup) *intrav1.ShipResponse {
			if got == req {
				durable.Add(1)
				hung = append(hung, durable)
			}
			return &intrav1.ShipResponse{}
		}}
		const room = 3
		s.held.Store(maxHeldBytes - room*minCharge)
		for i := range 2 * room {
			want := context.DeadlineExceeded
			if i >= room {
				want = storage.ErrOverloaded
			}
			ctx, cancel := context.WithTimeout(t.Context(), ShipTimeout)
			if res, err := s.Ship(ctx, req); res != nil || !errors.Is(err, want) {
				t.Errorf("call %d: %v, %v; want %v", i, res, err, want)
			}
			cancel()
		}
		if _, err := s.Ship(t.Context(), &intrav1.ShipRequest{Appends: []*intrav1.SegmentAppend{{}}}); err != nil {
			t.Errorf("a contact probe: %v", err)
		}
		for _, durable := range hung {
			durable.Done()
		}
		synctest.Wait()
		if len(hung) != room || s.held.Load() != maxHeldBytes-room*minCharge {
			t.Errorf("%d calls were queued, and %d bytes are counted", len(hung), s.held.Load())
		}
	})
}

func TestOnlyASilentPrimaryLosesItsStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &Receiver{Queue: func(*intrav1.ShipRequest, *sync.WaitGroup) *intrav1.ShipResponse {
			return &intrav1.ShipResponse{}
		}}
		primary, follower := net.Pipe()
		go func() { _, _ = io.Copy(io.Discard, primary) }()
		go func() { s.Serve(t.Context(), follower); _ = follower.Close() }()
		frame := encodeFrame(t, &intrav1.SegmentAppend{Batches: [][]byte{[]byte("batch")}})
		for range 10 {
			if _, err := primary.Write(frame); err != nil {
				t.Fatalf("a stream in use: %v", err)
			}
			synctest.Sleep(streamIdleTimeout)
		}
		_, _ = primary.Write(frame[:len(frame)-1])
		synctest.Sleep(4 * streamIdleTimeout)
		if _, err := primary.Write(frame); err == nil || s.held.Load() != 0 {
			t.Errorf("after half a frame: %v, with %d bytes counted", err, s.held.Load())
		}
	})
}
