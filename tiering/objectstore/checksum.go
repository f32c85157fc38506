package objectstore

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"strconv"
	"strings"
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// sumBuffer is the buffer size for computing checksums.
const sumBuffer = 1 << 20

// Content is the body of a put: the first Size bytes of Bytes, with their precomputed CRC32C. The
// caller owns Bytes. Each attempt rereads it, so nothing is buffered.
type Content struct {
	Bytes  io.ReaderAt
	Size   int64
	CRC32C uint32
	// MD5 and Parts are optional, and each saves a read of the bytes. A Summer computes them.
	MD5   []byte
	Parts []Content
}

// ContentOf is b as a content. b must not change while it is used.
func ContentOf(b []byte) Content {
	return Content{Bytes: bytes.NewReader(b), Size: int64(len(b)), CRC32C: crc32.Checksum(b, castagnoli)}
}

// SumContent reads size bytes from off of r once and returns them as a content. An error is r's, or
// io.ErrUnexpectedEOF.
func SumContent(ctx context.Context, r io.ReaderAt, off, size int64) (Content, error) {
	c := Content{Bytes: io.NewSectionReader(r, off, size), Size: size}
	err := c.forEachChunk(ctx, func(p []byte) { c.CRC32C = crc32.Update(c.CRC32C, castagnoli, p) })
	return c, err
}

// Reader returns a fresh reader of the bytes.
func (c Content) Reader() *io.SectionReader {
	if c.Bytes == nil {
		return io.NewSectionReader(bytes.NewReader(nil), 0, 0)
	}
	return io.NewSectionReader(c.Bytes, 0, c.Size)
}

// Check reads the content and returns ErrCorrupt if it does not match Size and CRC32C. observe, if
// not nil, receives the bytes in order and must not retain them.
func (c Content) Check(ctx context.Context, observe func(p []byte)) error {
	var sum uint32
	err := c.forEachChunk(ctx, func(p []byte) {
		sum = crc32.Update(sum, castagnoli, p)
		if observe != nil {
			observe(p)
		}
	})
	switch {
	case errors.Is(err, io.ErrUnexpectedEOF):
		return fmt.Errorf("%w: content is shorter than the declared %d bytes", ErrCorrupt, c.Size)
	case err != nil:
		return err
	case sum != c.CRC32C:
		return fmt.Errorf("%w: content has CRC32C %08x, expected %08x", ErrCorrupt, sum, c.CRC32C)
	}
	return nil
}

func (c Content) forEachChunk(ctx context.Context, use func(p []byte)) error {
	r, left := c.Reader(), c.Size
	buf := make([]byte, min(sumBuffer, max(c.Size, 1)))
	for left > 0 {
		if err := ctx.Err(); err != nil {
			return context.Cause(ctx)
		}
		n, err := io.ReadFull(r, buf[:min(int64(len(buf)), left)])
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
			return io.ErrUnexpectedEOF
		}
		if err != nil {
			return err
		}
		use(buf[:n])
		left -= int64(n)
	}
	return nil
}

// SumKind is the type of a checksum.
type SumKind uint8

// The kinds of checksums.
const (
	None      SumKind = iota
	Full              // over all bytes
	Composite         // over the four-byte big-endian CRCs of the parts, in order
)

// Checksum is a CRC32C that a store keeps with an object or part. Comparable.
type Checksum struct {
	Kind   SumKind
	CRC32C uint32
	Parts  int // part count of a Composite, or 0 if unknown
}

// FullSum is the checksum of all bytes.
func FullSum(crc uint32) Checksum { return Checksum{Kind: Full, CRC32C: crc} }

// String is the checksum as S3 writes it: base64, and "-n" for n parts. "" for None.
func (s Checksum) String() string {
	if s.Kind == None {
		return ""
	}
	var b [4]byte
	binary.BigEndian.PutUint32(b[:], s.CRC32C)
	text := base64.StdEncoding.EncodeToString(b[:])
	if s.Kind == Composite {
		text += "-" + strconv.Itoa(s.Parts)
	}
	return text
}

// ParseChecksum reads what String wrote. Anything else, and "", is None: a checksum that can't be
// read proves nothing.
func ParseChecksum(text string) Checksum {
	digits, parts, composite := strings.Cut(text, "-")
	b, err := base64.StdEncoding.DecodeString(digits)
	if err != nil || len(b) != 4 {
		return Checksum{}
	}
	s := FullSum(binary.BigEndian.Uint32(b))
	if composite {
		n, err := strconv.Atoi(parts)
		if err != nil || n < 1 || n > MaxParts {
			return Checksum{}
		}
		s.Kind, s.Parts = Composite, n
	}
	return s
}

// Want is an object's expected size and checksums.
type Want struct {
	Size   int64
	CRC32C uint32
	Parts  []Part // nil for an object of one put
}

// WantContent returns the expected result of putting c.
func WantContent(c Content) Want { return Want{Size: c.Size, CRC32C: c.CRC32C} }

// WantParts returns the expected result of completing a multipart upload. Every part needs a Full
// checksum, or it returns ErrInvalid.
func WantParts(parts []Part) (Want, error) {
	w := Want{Parts: parts}
	for _, p := range parts {
		if p.Sum.Kind != Full {
			return Want{}, fmt.Errorf("%w: the checksum of part %d is not known", ErrInvalid, p.Number)
		}
		w.CRC32C = Combine(w.CRC32C, p.Sum.CRC32C, p.Size)
		w.Size += p.Size
	}
	return w, nil
}

// verdict is the result of comparing an object's metadata with a Want.
type verdict uint8

const (
	match verdict = iota + 1
	mismatch
	inconclusive // size agrees and there is no checksum to compare
)

func (w Want) compare(size int64, sum Checksum) verdict {
	if size != w.Size {
		return mismatch
	}
	switch {
	case sum.Kind == Full && sum.CRC32C == w.CRC32C:
		return match
	case sum.Kind == Full:
		return mismatch
	case sum.Kind == Composite && len(w.Parts) > 0:
		if c := compositeSum(w.Parts); sum.CRC32C == c.CRC32C && (sum.Parts == 0 || sum.Parts == c.Parts) {
			return match
		}
		return mismatch
	}
	return inconclusive
}

// Confirms reports whether the store's size and checksum prove that the object matches w. It
// returns ErrCorrupt on a mismatch, and false with no error if the object must be read back.
func (w Want) Confirms(op, key string, size int64, sum Checksum) (bool, error) {
	switch w.compare(size, sum) {
	case match:
		return true, nil
	case inconclusive:
		return false, nil
	}
	return false, failf(op, key, ErrCorrupt, "the store has %d bytes with checksum %q, expected %d with %q",
		size, sum, w.Size, FullSum(w.CRC32C))
}

// compositeSum computes the checksum of a multipart object.
func compositeSum(parts []Part) Checksum {
	var sum uint32
	for _, p := range parts {
		sum = crc32.Update(sum, castagnoli, binary.BigEndian.AppendUint32(nil, p.Sum.CRC32C))
	}
	return Checksum{Kind: Composite, CRC32C: sum, Parts: len(parts)}
}

// Combine returns the CRC32C of a followed by b, from the CRC of each and b's length.
func Combine(a, b uint32, bytes int64) uint32 {
	// Appending a zero byte is a linear map of the CRC's 32 bits. It is applied as often as there
	// are bytes, by squaring.
	var odd, even [32]uint32
	odd[0] = crc32.Castagnoli // one zero bit
	for i := 1; i < 32; i++ {
		odd[i] = 1 << (i - 1)
	}
	matrixSquare(&even, &odd) // two
	matrixSquare(&odd, &even) // four
	for n := bytes; n > 0; n >>= 1 {
		matrixSquare(&even, &odd)
		if n&1 == 1 {
			a = matrixTimes(&even, a)
		}
		odd = even
	}
	return a ^ b
}

func matrixTimes(m *[32]uint32, v uint32) (sum uint32) {
	for i := 0; v != 0; i, v = i+1, v>>1 {
		if v&1 == 1 {
			sum ^= m[i]
		}
	}
	return sum
}

func matrixSquare(dst, m *[32]uint32) {
	for i := range m {
		dst[i] = matrixTimes(m, m[i])
	}
}
