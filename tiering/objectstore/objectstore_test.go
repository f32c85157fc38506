package objectstore_test

import (
	"bytes"
	"context"
	"errors"
	"hash/crc32"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/iotest"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
)

func crcOf(b []byte) uint32 { return crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)) }

func TestCombine(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a, b := rapid.SliceOfN(rapid.Byte(), 0, 5000).Draw(t, "a"), rapid.SliceOfN(rapid.Byte(), 0, 5000).Draw(t, "b")
		if got, want := objectstore.Combine(crcOf(a), crcOf(b), int64(len(b))),
			crcOf(slices.Concat(a, b)); got != want {
			t.Fatalf("%d and %d bytes: %08x, want %08x", len(a), len(b), got, want)
		}
	})
}

func TestChecksumText(t *testing.T) {
	for text, want := range map[string]objectstore.Checksum{
		"4waSgw==":            objectstore.FullSum(0xe3069283), // of "123456789", the check value of CRC-32C
		"4waSgw==-3":          {Kind: objectstore.Composite, CRC32C: 0xe3069283, Parts: 3},
		"":                    {},
		"-":                   {},
		"4waSgw":              {},
		"4waSgw==-0":          {},
		"4waSgw==-x":          {},
		"4waSgw==-9e9":        {},
		"AAAAAAAA":            {},
		"4waSgw==-3-3":        {},
		"4waSgw==-9999999999": {},
	} {
		got := objectstore.ParseChecksum(text)
		if got != want {
			t.Errorf("%q is %+v, want %+v", text, got, want)
		}
		if want.Kind != objectstore.None && got.String() != text {
			t.Errorf("%q is written as %q", text, got)
		}
	}
	if got := crcOf([]byte("123456789")); got != 0xe3069283 {
		t.Errorf("CRC-32C of the check text is %08x", got)
	}
}

func FuzzParseChecksum(f *testing.F) {
	f.Add("4waSgw==-3")
	f.Fuzz(func(t *testing.T, text string) {
		if s := objectstore.ParseChecksum(text); s.Kind != objectstore.None &&
			objectstore.ParseChecksum(s.String()) != s {
			t.Errorf("%q is %+v, which is written as %q", text, s, s)
		}
	})
}

func TestConfirms(t *testing.T) {
	a, b := []byte("first part"), []byte("and the second")
	part := func(n int, data []byte) objectstore.Part {
		return objectstore.Part{Number: n, Size: int64(len(data)), Sum: objectstore.FullSum(crcOf(data))}
	}
	want, err := objectstore.WantParts([]objectstore.Part{part(1, a), part(2, b)})
	if err != nil {
		t.Fatal(err)
	}
	all := slices.Concat(a, b)
	size := int64(len(all))
	sums := slices.Concat(be(crcOf(a)), be(crcOf(b)))
	for name, c := range map[string]struct {
		size   int64
		sum    objectstore.Checksum
		proves bool
		err    error
	}{
		"full": {size, objectstore.FullSum(crcOf(all)), true, nil},
		"composite": {
			size, objectstore.Checksum{Kind: objectstore.Composite, CRC32C: crcOf(sums), Parts: 2}, true, nil,
		},
		"composite without count": {
			size, objectstore.Checksum{Kind: objectstore.Composite, CRC32C: crcOf(sums)}, true, nil,
		},
		"nothing":             {size, objectstore.Checksum{}, false, nil},
		"other size":          {size + 1, objectstore.FullSum(crcOf(all)), false, objectstore.ErrCorrupt},
		"other size, nothing": {size - 1, objectstore.Checksum{}, false, objectstore.ErrCorrupt},
		"other bytes":         {size, objectstore.FullSum(1), false, objectstore.ErrCorrupt},
		"other parts": {
			size, objectstore.Checksum{Kind: objectstore.Composite, CRC32C: crcOf(sums), Parts: 3}, false,
			objectstore.ErrCorrupt,
		},
		"other composite": {
			size, objectstore.Checksum{Kind: objectstore.Composite, CRC32C: 5, Parts: 2}, false, objectstore.ErrCorrupt,
		},
	} {
		got, err := want.Confirms("head", "o", c.size, c.sum)
		if got != c.proves || !errors.Is(err, c.err) {
			t.Errorf("%s: got %t, %v; want %t, %v", name, got, err, c.proves, c.err)
		}
	}
	// An object of parts, looked at by someone who knows only the whole: the bytes must be read.
	whole := objectstore.WantContent(objectstore.ContentOf(all))
	if got, err := whole.Confirms("head", "o", size, objectstore.Checksum{
		Kind: objectstore.Composite, CRC32C: 5, Parts: 2,
	}); got || err != nil {
		t.Errorf("composite against a whole: %t, %v", got, err)
	}
	if _, err := objectstore.WantParts([]objectstore.Part{{Number: 1, Size: 5}}); !errors.Is(err,
		objectstore.ErrInvalid) {
		t.Errorf("parts without checksums: %v", err)
	}
}

func be(v uint32) []byte { return []byte{byte(v >> 24), byte(v >> 16), byte(v >> 8), byte(v)} }

func TestWithin(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		size := rapid.Int64Range(0, 50).Draw(t, "size")
		r := objectstore.Range{
			Offset: rapid.Int64Range(0, 60).Draw(t, "offset"), Length: rapid.Int64Range(-1, 60).Draw(t, "length"),
		}
		if objectstore.CheckRange("o", r) != nil {
			return
		}
		n, err := r.Within("o", size)
		fits := (r.Offset < size && (r.Length < 0 || r.Offset+r.Length <= size)) || r == objectstore.Whole
		if fits != (err == nil) || (err != nil && !errors.Is(err, objectstore.ErrRange)) {
			t.Fatalf("%v of %d: %d, %v", r, size, n, err)
		}
		if fits && (n < 0 || r.Offset+n > size || (r.Length >= 0 && n != r.Length) ||
			(r.Length < 0 && r.Offset+n != size)) {
			t.Fatalf("%v of %d: %d", r, size, n)
		}
	})
	if _, err := (objectstore.Range{Offset: 1 << 62, Length: 1 << 62}).Within("o", 1<<62); !errors.Is(err,
		objectstore.ErrRange) {
		t.Errorf("overflow: %v", err)
	}
}

// All checks must also agree on which keys are valid.
func TestValidKeysAreSafePaths(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		key := rapid.StringOfN(rapid.RuneFrom([]rune("ab/.-_= \x00ä%\\")), 0, 12, -1).Draw(t, "key")
		if objectstore.CheckKey("put", key) != nil {
			return
		}
		for el := range strings.SplitSeq(key, "/") {
			if el == "" || el[0] == '.' {
				t.Fatalf("%q is taken for a key", key)
			}
		}
		if strings.ContainsAny(key, " \x00ä%\\") {
			t.Fatalf("%q is taken for a key", key)
		}
		if _, err := objectstore.CheckList("list", key, key, 0); err != nil {
			t.Fatalf("%q is a key and can't be listed: %v", key, err)
		}
	})
}

// This holds for any sequence of reads and seeks.
func TestSenderWithholdsCorruptTail(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		data := rapid.SliceOfN(rapid.Byte(), 1, 300).Draw(t, "data")
		c := objectstore.ContentOf(data)
		good := rapid.Bool().Draw(t, "good")
		if !good {
			c.CRC32C ^= 0x100
		}
		s := objectstore.NewSender(c)
		t.Repeat(map[string]func(*rapid.T){
			"read": func(t *rapid.T) {
				at, err := s.Seek(0, io.SeekCurrent)
				if err != nil {
					t.Fatal(err)
				}
				p := make([]byte, rapid.IntRange(1, 200).Draw(t, "n"))
				n, err := s.Read(p)
				if !bytes.Equal(p[:n], data[at:at+int64(n)]) {
					t.Fatal("other bytes")
				}
				if err != nil && err != io.EOF && good {
					t.Fatalf("good content: %v", err)
				}
			},
			"rewind": func(t *rapid.T) {
				if _, err := s.Seek(0, io.SeekStart); err != nil {
					t.Fatal(err)
				}
			},
			"size": func(t *rapid.T) { // as clients find out a length
				at, _ := s.Seek(0, io.SeekCurrent)
				if n, err := s.Seek(0, io.SeekEnd); n != c.Size || err != nil {
					t.Fatalf("end at %d: %v", n, err)
				}
				if at > 0 {
					_, _ = s.Seek(at, io.SeekStart)
				} else {
					_, _ = s.Seek(0, io.SeekStart)
				}
			},
		})
		if s.Err() != nil && good {
			t.Fatalf("good content: %v", s.Err())
		}
		s = objectstore.NewSender(c)
		got, err := io.ReadAll(iotest.OneByteReader(s))
		if (good && (err != nil || !bytes.Equal(got, data))) ||
			(!good && (!errors.Is(err, storage.ErrCorrupt) || len(got) >= len(data))) {
			t.Fatalf("%d of %d bytes, %v", len(got), len(data), err)
		}
	})
	short := objectstore.ContentOf([]byte("short"))
	short.Size = 6
	s := objectstore.NewSender(short)
	if _, err := io.ReadAll(s); !errors.Is(err, objectstore.ErrCorrupt) ||
		!errors.Is(s.AttributeError("put", "o", err), objectstore.ErrCorrupt) {
		t.Errorf("short content: %v", err)
	}
	broken := errors.New("disk")
	s = objectstore.NewSender(objectstore.Content{Bytes: iotestReaderAt{broken}, Size: 5})
	_, _ = io.ReadAll(s)
	if err := s.AttributeError("put", "o", io.ErrClosedPipe); !errors.Is(err, broken) ||
		!errors.Is(err, objectstore.ErrInvalid) {
		t.Errorf("unreadable content: %v", err)
	}
}

type iotestReaderAt struct{ err error }

func (r iotestReaderAt) ReadAt([]byte, int64) (int, error) { return 0, r.err }

func TestBodyDetectsTruncationAndCorruption(t *testing.T) {
	data := []byte("some bytes of an object")
	n := int64(len(data))
	info := objectstore.Info{Key: "o", Size: n, Sum: objectstore.FullSum(crcOf(data))}
	wrong := bytes.Clone(data)
	wrong[3] ^= 1
	dead := errors.New("connection reset")
	for name, c := range map[string]struct {
		r    io.Reader
		want error
	}{
		"good":                {bytes.NewReader(data), nil},
		"good, end with data": {iotest.DataErrReader(bytes.NewReader(data)), nil},
		"more than promised":  {io.MultiReader(bytes.NewReader(data), strings.NewReader("more")), nil},
		"short":               {bytes.NewReader(data[:5]), objectstore.ErrUnavailable},
		"empty":               {bytes.NewReader(nil), objectstore.ErrUnavailable},
		"cut": {
			io.MultiReader(bytes.NewReader(data[:5]), iotest.ErrReader(io.ErrUnexpectedEOF)),
			objectstore.ErrUnavailable,
		},
		"dies": {io.MultiReader(bytes.NewReader(data[:5]), iotest.ErrReader(dead)), dead},
		"dies, kind": {
			io.MultiReader(bytes.NewReader(data[:5]), iotest.ErrReader(dead)), objectstore.ErrUnavailable,
		},
		"dies after the end": {io.MultiReader(bytes.NewReader(data), iotest.ErrReader(dead)), nil},
		"wrong":              {bytes.NewReader(wrong), objectstore.ErrCorrupt},
	} {
		b := objectstore.NewBody(t.Context(), io.NopCloser(c.r), objectstore.Whole, n, info)
		got, err := io.ReadAll(iotest.HalfReader(b))
		if !errors.Is(err, c.want) || (c.want == nil && !bytes.Equal(got, data)) {
			t.Errorf("%s: got %q, %v; want the error %v, or the data if that is nil", name, got, err, c.want)
		}
		if _, again := b.Read(make([]byte, 1)); err != nil && !errors.Is(again, c.want) {
			t.Errorf("%s: the error does not stick: %v", name, again)
		}
	}
	b := objectstore.NewBody(t.Context(), io.NopCloser(bytes.NewReader(wrong[1:])),
		objectstore.Range{Offset: 1, Length: n - 1}, n-1, info)
	if _, err := io.ReadAll(b); err != nil {
		t.Errorf("a part is not compared: %v", err)
	}
}

// The stream ignores the context, like an HTTP body whose connection is not closed yet.
func TestBodyFailsOnceCanceled(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	b := objectstore.NewBody(ctx, io.NopCloser(strings.NewReader("data")), objectstore.Whole, 4, objectstore.Info{})
	cancel()
	got, err := io.ReadAll(b)
	if len(got) > 0 || !errors.Is(err, context.Canceled) || !errors.Is(err, objectstore.ErrUnavailable) {
		t.Errorf("read %q, %v", got, err)
	}
}

func TestErrorHasKindCauseAndResponse(t *testing.T) {
	cause := errors.New("cause")
	err := error(&objectstore.Error{
		Op: "put", Key: "k", Kind: objectstore.ErrThrottled, Status: 503, Code: "SlowDown", RequestID: "R", Attempts: 5,
		Err: cause,
	})
	if !errors.Is(err, objectstore.ErrThrottled) || !errors.Is(err, cause) || errors.Is(err, objectstore.ErrNotFound) {
		t.Errorf("%v is not what it is", err)
	}
	if want := `put "k": throttled (503, SlowDown, request R, 5 attempts): cause`; err.Error() != want {
		t.Errorf("got %s, want %s", err, want)
	}
	for err, unknown := range map[error]bool{
		objectstore.Fail("put", "k", objectstore.ErrUnavailable, nil): true,
		context.Canceled: true, io.ErrUnexpectedEOF: true,
		objectstore.Fail("put", "k", objectstore.ErrExists, nil):    false,
		objectstore.Fail("put", "k", objectstore.ErrThrottled, nil): false,
		objectstore.Fail("put", "k", objectstore.ErrNotFound, nil):  false,
	} {
		if objectstore.Unknown(err) != unknown {
			t.Errorf("%v: unknown is %t", err, !unknown)
		}
	}
	if objectstore.Unknown(nil) {
		t.Error("success is unknown")
	}
	if !errors.Is(objectstore.ErrCorrupt, storage.ErrCorrupt) ||
		!errors.Is(objectstore.ErrInvalid, storage.ErrInvalid) {
		t.Error("the vocabulary of storage is not kept")
	}
}

// parted takes uploads and forgets their bytes. The first so many fail when they are completed.
type parted struct {
	objectstore.Bucket
	conflicts, status int
	begun, left       int
	info              objectstore.Info
}

type partedUpload struct {
	objectstore.Upload
	b *parted
}

func (b *parted) StartUpload(context.Context, string, objectstore.PutOptions) (objectstore.Upload, error) {
	b.begun++
	b.left++
	return &partedUpload{b: b}, nil
}

func (b *parted) Head(context.Context, string) (objectstore.Info, error) {
	if b.info.Size == 0 {
		return b.info, objectstore.Fail("head", "o", objectstore.ErrNotFound, nil)
	}
	return b.info, nil
}

func (u *partedUpload) Key() string { return "o" }

func (u *partedUpload) IsSequential() bool { return false }

func (u *partedUpload) ID() string { return "id" }

func (u *partedUpload) PutPart(_ context.Context, n int, c objectstore.Content) (objectstore.Part, error) {
	return objectstore.Part{Number: n, Size: c.Size, Sum: objectstore.FullSum(c.CRC32C)}, nil
}

func (u *partedUpload) Complete(
	_ context.Context, parts []objectstore.Part, _ objectstore.PutOptions,
) (objectstore.Info, error) {
	if u.b.conflicts--; u.b.conflicts >= 0 {
		return objectstore.Info{}, &objectstore.Error{
			Op: "complete", Key: "o", Kind: objectstore.ErrUnavailable, Status: u.b.status,
		}
	}
	want, err := objectstore.WantParts(parts)
	u.b.left--
	u.b.info = objectstore.Info{Key: "o", Size: want.Size, Sum: objectstore.FullSum(want.CRC32C)}
	return u.b.info, err
}

func (u *partedUpload) Abort(context.Context) error { u.b.left--; return nil }

// zeros has any number of them.
type zeros struct{}

func (zeros) ReadAt(p []byte, _ int64) (int, error) { clear(p); return len(p), nil }

// Restarts are limited, and no abandoned upload remains.
func TestSendRestartsAfterConflict(t *testing.T) {
	c, err := objectstore.SumContent(t.Context(), zeros{}, 0, objectstore.MaxPut+1)
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []struct{ conflicts, status, begun int }{{0, 409, 1}, {1, 409, 2}, {9, 409, 4}, {1, 500, 1}} {
		b := &parted{conflicts: want.conflicts, status: want.status}
		_, err := objectstore.Send(t.Context(), b, "o", c, objectstore.SendOptions{})
		if fails := want.conflicts == 9 || want.status == 500; (err != nil) != fails || b.begun != want.begun ||
			b.left != 0 {
			t.Errorf("%+v: %d uploads begun, %d left, %v", want, b.begun, b.left, err)
		}
	}
}
