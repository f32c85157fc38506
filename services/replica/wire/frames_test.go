package wire

import (
	"bufio"
	"bytes"
	"errors"
	"io"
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
