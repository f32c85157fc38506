package wire

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"testing"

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
		ServeStream(context.Background(), follower, func(*intrav1.ShipRequest, *sync.WaitGroup) *intrav1.ShipResponse {
			return &intrav1.ShipResponse{}
		})
		_ = follower.Close()
		peer.Wait()
	})
}
