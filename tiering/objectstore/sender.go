package objectstore

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io"
)

// Sender is a request body that verifies its content's CRC32C while streaming. On a mismatch it
// fails instead of returning the last bytes, so the store never receives a complete corrupt body.
// It supports seeking and is not safe for concurrent use.
type Sender struct {
	c    Content
	pos  int64
	sum  uint32 // of the first seen bytes
	seen int64
	err  error
}

// NewSender begins at the content's first byte.
func NewSender(c Content) *Sender { return &Sender{c: c} }

// Err returns the content's read error or ErrCorrupt, if either occurred.
func (s *Sender) Err() error { return s.err }

// Read implements io.Reader.
func (s *Sender) Read(p []byte) (int, error) {
	if s.err != nil {
		return 0, s.err
	}
	p = p[:min(int64(len(p)), max(0, s.c.Size-s.pos))]
	if len(p) == 0 {
		if s.pos >= s.c.Size {
			return 0, io.EOF
		}
		return 0, nil
	}
	n, err := s.c.Bytes.ReadAt(p, s.pos)
	if err != nil && !(errors.Is(err, io.EOF) && n == len(p)) {
		if errors.Is(err, io.EOF) {
			err = fmt.Errorf("%w: content has %d bytes, expected %d", ErrCorrupt, s.pos+int64(n), s.c.Size)
		}
		s.err = err
		return 0, err
	}
	if s.pos <= s.seen && s.pos+int64(n) > s.seen {
		s.sum = crc32.Update(s.sum, castagnoli, p[s.seen-s.pos:n])
		s.seen = s.pos + int64(n)
		if s.seen == s.c.Size && s.sum != s.c.CRC32C {
			s.err = fmt.Errorf("%w: content has CRC32C %08x, expected %08x", ErrCorrupt, s.sum, s.c.CRC32C)
			return 0, s.err
		}
	}
	s.pos += int64(n)
	return n, nil
}

// Seek implements io.Seeker.
func (s *Sender) Seek(off int64, whence int) (int64, error) {
	switch whence {
	case io.SeekCurrent:
		off += s.pos
	case io.SeekEnd:
		off += s.c.Size
	}
	if off < 0 {
		return 0, fmt.Errorf("%w: seek to %d", ErrInvalid, off)
	}
	s.pos = off
	if off == 0 { // a resend must be verified again
		s.sum, s.seen = 0, 0
	}
	return off, nil
}

// AttributeError returns the content's error if it caused a failed request, and err otherwise.
func (s *Sender) AttributeError(op, key string, err error) error {
	switch {
	case err == nil || s.err == nil:
		return err
	case errors.Is(s.err, ErrCorrupt):
		return Fail(op, key, ErrCorrupt, s.err)
	}
	return Fail(op, key, ErrInvalid, fmt.Errorf("read content: %w", s.err))
}
