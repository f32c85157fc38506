package objectstore

import (
	"context"
	"crypto/md5"
	"hash"
	"hash/crc32"
	"io"
	"slices"
)

// Summer computes all checksums that Send and the drivers need from the bytes written to it, so
// that they read the content only to send it.
type Summer struct {
	partSize int64
	parts    []Content // the last one is being written
	md5      hash.Hash // of the last part, or nil
}

// NewSummer returns a Summer for size bytes. MD5 is slow, so only ask for it if the driver uses it.
func NewSummer(size int64, withMD5 bool) *Summer {
	s := &Summer{partSize: maxSinglePut, parts: make([]Content, 1)}
	if size > maxSinglePut {
		s.partSize = choosePartSize(size, 0)
	}
	if withMD5 {
		s.md5 = md5.New()
	}
	return s
}

// Write implements io.Writer, and never fails.
func (s *Summer) Write(p []byte) (int, error) {
	for rest := p; len(rest) > 0; {
		if s.parts[len(s.parts)-1].Size == s.partSize {
			s.finishPart()
			s.parts = append(s.parts, Content{})
		}
		part := &s.parts[len(s.parts)-1]
		n := min(int64(len(rest)), s.partSize-part.Size)
		part.Size, part.CRC32C = part.Size+n, crc32.Update(part.CRC32C, castagnoli, rest[:n])
		if s.md5 != nil {
			s.md5.Write(rest[:n])
		}
		rest = rest[n:]
	}
	return len(p), nil
}

func (s *Summer) finishPart() {
	if s.md5 != nil {
		s.parts[len(s.parts)-1].MD5 = s.md5.Sum(nil)
		s.md5.Reset()
	}
}

// Finish returns the content of r, which must hold the bytes that were written. Call it once.
func (s *Summer) Finish(r io.ReaderAt) Content {
	s.finishPart()
	whole := Content{Bytes: r, Parts: s.parts}
	for i, part := range s.parts {
		s.parts[i].Bytes = io.NewSectionReader(r, whole.Size, part.Size)
		whole.Size, whole.CRC32C = whole.Size+part.Size, Combine(whole.CRC32C, part.CRC32C, part.Size)
	}
	if len(s.parts) == 1 {
		return s.parts[0]
	}
	return whole
}

// SumMD5 returns c.MD5, or else computes it and verifies the content like Check.
func (c Content) SumMD5(ctx context.Context) ([]byte, error) {
	if c.MD5 != nil {
		return slices.Clone(c.MD5), nil
	}
	sum := md5.New()
	err := c.Check(ctx, func(p []byte) { sum.Write(p) })
	return sum.Sum(nil), err
}
