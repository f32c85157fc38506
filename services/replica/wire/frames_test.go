package wire

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"net"
	"sync"
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

func encodeFrame(t testing.TB, appends ...*intrav1.SegmentAppend) []byte {
	t.Helper()
	var out bytes.Buffer
	if err := writeAppends(bufio.NewWriterSize(&out, 64), appends); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

func TestFrameIsAShipRequest(t *testing.T) {
	if n := (&intrav1.SegmentAppend{}).ProtoReflect().Descriptor().Fields().Len(); n != 3 {
		t.Fatalf("SegmentAppend has %d fields: add the new ones to writeAppends", n)
	}
	key := &intrav1.SegmentKey{Seq: 3}
	for size := range 200 {
		want := &intrav1.ShipRequest{Appends: []*intrav1.SegmentAppend{
			{Segment: key, First: 7, Batches: [][]byte{bytes.Repeat([]byte{1}, size), []byte("b")}},
			{Segment: key},
			{Segment: key, Batches: [][]byte{[]byte("c")}},
			{Segment: key},
		}}
		in := bufio.NewReader(bytes.NewReader(encodeFrame(t, want.GetAppends()...)))
		frame, err := readFrame(in, nil)
		got := &intrav1.ShipRequest{}
		if err := errors.Join(err, proto.Unmarshal(frame, got)); err != nil || !proto.Equal(got, want) {
			t.Fatalf("got %v, want %v: %v", got, want, err)
		}
		if _, err := readFrame(in, nil); !errors.Is(err, io.EOF) {
			t.Fatalf("after the frame: %v", err)
		}
	}
}

func TestOversizedFrameIsRefusedUnread(t *testing.T) {
	if _, err := readFrame(
		bufio.NewReader(bytes.NewReader([]byte{0, 0, 0, 2})),
		nil,
	); !errors.Is(
		err,
		storage.ErrTooLarge,
	) {
		t.Error(err)
	}
}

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
		s := &StreamServer{Queue: func(*intrav1.ShipRequest, *sync.WaitGroup) *intrav1.ShipResponse {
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
		s := &StreamServer{Queue: func(_ *intrav1.ShipRequest, durable *sync.WaitGroup) *intrav1.ShipResponse {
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
		if synctest.Wait(); s.held.Load() != others {
			t.Errorf("%d bytes are still counted", s.held.Load()-others)
		}
	})
}
