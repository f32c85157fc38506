package wire

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

func encodeFrame(t testing.TB, appends ...*intrav1.SegmentAppend) []byte {
	t.Helper()
	var out bytes.Buffer
	if err := (&frameWriter{out: &out}).writeAppends(appends); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

func TestFrameIsAShipRequest(t *testing.T) {
	for m, want := range map[proto.Message]int{
		&intrav1.SegmentAppend{}: 4, &intrav1.SegmentKey{}: 2, &intrav1.RangeKey{}: 3,
		&intrav1.ShipResponse{}: 1, &intrav1.SegmentAnswer{}: 3,
	} {
		if n := m.ProtoReflect().Descriptor().Fields().Len(); n != want {
			t.Fatalf("%T has %d fields: add the new ones to appends.go", m, n)
		}
	}
	var reused decoder
	for size := range 200 {
		key := &intrav1.SegmentKey{Seq: uint32(size) << 8, Range: &intrav1.RangeKey{
			Topic: bytes.Repeat([]byte{2}, size%17), Timeline: uint64(size) << 50, Seq: uint32(size),
		}}
		all := []*intrav1.SegmentAppend{
			{Segment: key, CreateTime: 1 << 60},
			{Segment: key, First: 7 << (size % 60), Batches: [][]byte{bytes.Repeat([]byte{1}, size), []byte("b")}},
			{Segment: key},
			{Segment: key, Batches: [][]byte{[]byte("c")}},
			{Segment: &intrav1.SegmentKey{Range: &intrav1.RangeKey{}}},
		}
		want := &intrav1.ShipRequest{Appends: all[size%len(all):]}
		in := bufio.NewReader(bytes.NewReader(encodeFrame(t, want.GetAppends()...)))
		frame, err := readFrame(in, nil)
		got := &intrav1.ShipRequest{}
		if err := errors.Join(err, proto.Unmarshal(frame, got)); err != nil || !proto.Equal(got, want) {
			t.Fatalf("got %v, want %v: %v", got, want, err)
		}
		if _, err := readFrame(in, nil); !errors.Is(err, io.EOF) {
			t.Fatalf("after the frame: %v", err)
		}
		standard, _ := proto.Marshal(&intrav1.ShipRequest{From: 1, Number: 2, Appends: want.GetAppends()})
		for _, encoded := range [][]byte{frame, standard} {
			if got, err := reused.decode(encoded); err != nil || !proto.Equal(got, want) {
				t.Fatalf("decoded %v, want %v: %v", got, want, err)
			}
			reused.release()
			if _, err := new(decoder).decode(encoded[:len(encoded)-1]); !errors.Is(err, storage.ErrCorrupt) {
				t.Fatalf("a truncated request: %v", err)
			}
		}
	}
}

func TestFramesKeepTheOrderOfCopiedAndLargeBatches(t *testing.T) {
	var out bytes.Buffer
	w, in := frameWriter{out: &out}, bufio.NewReader(&out)
	want := &intrav1.SegmentAppend{Segment: &intrav1.SegmentKey{Range: &intrav1.RangeKey{}}}
	for i := range 6 * maxCopiedBytes / frameBufferBytes {
		want.Batches = append(want.Batches, bytes.Repeat([]byte{byte(i)}, frameBufferBytes-1+i%4))
		written := w.writeAppends([]*intrav1.SegmentAppend{want})
		frame, err := readFrame(in, nil)
		got := &intrav1.ShipRequest{}
		err = errors.Join(written, err, proto.Unmarshal(frame, got))
		if err != nil || !proto.Equal(got.GetAppends()[0], want) {
			t.Fatalf("a frame of %d batches has changed: %v", i+1, err)
		}
	}
	if cap(w.buf) > 2*maxCopiedBytes {
		t.Errorf("the writer keeps %d bytes", cap(w.buf))
	}
}

func TestFrameIsAShipResponse(t *testing.T) {
	var reused decoder
	for size := range 200 {
		all := []*intrav1.SegmentAnswer{
			{Refusal: intrav1.Refusal(size % 9), End: 7 << (size % 60), Text: strings.Repeat("x", size)}, {}, {End: 1},
		}
		want, got := &intrav1.ShipResponse{Answers: all[size%len(all):]}, &intrav1.ShipResponse{}
		frame, err := readFrame(bufio.NewReader(bytes.NewReader(appendResponse(nil, want))), nil)
		if err := errors.Join(err, proto.Unmarshal(frame, got)); err != nil || !proto.Equal(got, want) {
			t.Fatalf("got %v, want %v: %v", got, want, err)
		}
		standard, _ := proto.Marshal(want)
		for _, encoded := range [][]byte{frame, standard} {
			if got, err := reused.decodeResponse(encoded); err != nil || !proto.Equal(got, want) {
				t.Fatalf("decoded %v, want %v: %v", got, want, err)
			}
			if _, err := new(decoder).decodeResponse(encoded[:len(encoded)-1]); !errors.Is(err, storage.ErrCorrupt) {
				t.Fatalf("a truncated response: %v", err)
			}
		}
	}
}

func TestOversizedFrameIsRefusedUnread(t *testing.T) {
	in := bufio.NewReader(bytes.NewReader([]byte{0, 0, 0, 2}))
	if _, err := readFrame(in, nil); !errors.Is(err, storage.ErrTooLarge) {
		t.Errorf("got %v, want %v", err, storage.ErrTooLarge)
	}
}
