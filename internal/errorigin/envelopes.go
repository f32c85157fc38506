package errorigin

import (
	"encoding/binary"
	"io"
)

const (
	// headerBytes is the size of an envelope's header: its flags, and the length of its payload.
	headerBytes = 5
	// flagEndStream marks the last envelope of a stream, which contains the server's error.
	flagEndStream = 2
)

// envelopes is the body of a Connect stream. It calls atEnd once the last envelope has been read
// completely.
type envelopes struct {
	io.ReadCloser
	atEnd func()

	header [headerBytes]byte
	filled int   // the bytes of the current header that have been read
	left   int64 // the bytes of the current payload that have not
}

// Read implements io.Reader.
func (e *envelopes) Read(p []byte) (int, error) {
	n, err := e.ReadCloser.Read(p)
	for rest := p[:n]; len(rest) > 0; {
		rest = rest[e.consume(rest):]
		if e.filled == headerBytes && e.left == 0 {
			if e.header[0]&flagEndStream != 0 {
				e.atEnd()
			}
			e.filled = 0
		}
	}
	return n, err
}

// consume returns how many bytes of p belong to the current header or payload.
func (e *envelopes) consume(p []byte) int {
	if e.filled == headerBytes {
		n := min(e.left, int64(len(p)))
		e.left -= n
		return int(n)
	}
	n := copy(e.header[e.filled:], p)
	if e.filled += n; e.filled == headerBytes {
		e.left = int64(binary.BigEndian.Uint32(e.header[1:]))
	}
	return n
}
