package rpc

import (
	"bytes"
	"encoding/base64"
	"io"
	"net/http"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

const (
	webBinaryType = "application/grpc-web"
	webTextType   = "application/grpc-web-text"
	// webTextCost is the memory per response byte, which is held once more as base64. jsonCost has
	// room for that, because JSON's intermediate copies are no longer in use by then.
	webTextCost = binaryCost + 2
	// quantumChars is the number of base64 characters that are decoded together.
	quantumChars = 4
	// webTextReadChars is the most that is read from a request at a time.
	webTextReadChars = 4 << 10
)

var errNotBase64 error = &Error{
	Reason: v1.Reason_INVALID_ARGUMENT, Cause: storage.ErrInvalid,
	Text: "the body is not valid base64: with " + webTextType + ", send the standard alphabet with padding " +
		"and without line breaks, or send binary frames as " + webBinaryType,
}

// translateWebText serves gRPC-Web's text format, which Connect lacks: the binary format in base64.
// Google's grpc-web client uses it by default, and can receive streams in no other format.
//
// The request is decoded beneath its body's accounting, so nothing is read before admission, and
// limits and charges apply to the same bytes as in the binary format.
func translateWebText(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		codec, isText := strings.CutPrefix(r.Header.Get("Content-Type"), webTextType)
		if !isText {
			next.ServeHTTP(w, r)
			return
		}
		r.Header.Set("Content-Type", webBinaryType+codec)
		b, chars := bodyOf(r.Context()), int64(webTextReadChars)
		if b.size > 0 {
			chars = min(chars, b.size+quantumChars)
			b.size -= b.size / quantumChars // padding makes this an upper bound
		}
		b.webText = &webTextReader{source: b.ReadCloser, text: make([]byte, 0, chars)}
		next.ServeHTTP(&webTextWriter{ResponseWriter: w}, r)
	})
}

// webTextReader decodes a sequence of base64 chunks. Each chunk may end in padding, which the
// standard library's decoder accepts only at the end of its input.
type webTextReader struct {
	source  io.Reader
	text    []byte // between reads, an incomplete quantum
	decoded bytes.Buffer
	err     error // follows the decoded bytes
}

// Read implements io.Reader.
func (r *webTextReader) Read(p []byte) (int, error) {
	for r.decoded.Len() == 0 {
		if r.err != nil {
			return 0, r.err
		}
		r.err = r.decodeMore()
	}
	return r.decoded.Read(p)
}

// decodeMore reads from the source once, and decodes the complete quanta.
func (r *webTextReader) decodeMore() error {
	n, readErr := r.source.Read(r.text[len(r.text):cap(r.text)])
	text := r.text[:len(r.text)+n]
	// The decoder would skip line breaks, so a body of them would never reach a size limit.
	if bytes.ContainsAny(text, "\r\n") {
		return errNotBase64
	}
	for len(text) >= quantumChars {
		end := len(text)
		if padding := bytes.IndexByte(text, '='); padding >= 0 {
			end = min(end, padding+quantumChars)
		}
		end -= end % quantumChars
		chunk, err := base64.StdEncoding.AppendDecode(r.decoded.AvailableBuffer(), text[:end])
		if err != nil {
			return errNotBase64
		}
		r.decoded.Write(chunk)
		text = text[end:]
	}
	r.text = append(r.text[:0], text...)
	if readErr == io.EOF && len(text) > 0 {
		return errNotBase64
	}
	return readErr
}

// webTextWriter encodes a gRPC-Web response. Connect flushes after each message and after the
// trailers. Each flush sends one padded chunk, so a client can decode a message without the next.
type webTextWriter struct {
	http.ResponseWriter
	hasStarted bool
	isText     bool           // false for a plain HTTP error
	encoder    io.WriteCloser // of the current chunk, or nil
	chunk      bytes.Buffer
	err        error // of an earlier flush
}

// start translates the Content-Type before the header is sent.
func (w *webTextWriter) start() {
	if w.hasStarted {
		return
	}
	w.hasStarted = true
	if codec, ok := strings.CutPrefix(w.Header().Get("Content-Type"), webBinaryType); ok {
		w.isText = true
		w.Header().Set("Content-Type", webTextType+codec)
	}
}

// WriteHeader implements http.ResponseWriter.
func (w *webTextWriter) WriteHeader(status int) {
	w.start()
	w.ResponseWriter.WriteHeader(status)
}

// Write implements http.ResponseWriter.
func (w *webTextWriter) Write(p []byte) (int, error) {
	w.start()
	if !w.isText {
		return w.ResponseWriter.Write(p)
	}
	if w.err != nil {
		return 0, w.err
	}
	if w.encoder == nil {
		w.encoder = base64.NewEncoder(base64.StdEncoding, &w.chunk)
	}
	w.chunk.Grow(base64.StdEncoding.EncodedLen(len(p)) + quantumChars)
	return w.encoder.Write(p)
}

// Flush implements http.Flusher. The next write reports its error.
func (w *webTextWriter) Flush() {
	w.start()
	if w.encoder != nil {
		_ = w.encoder.Close() // a write to a buffer cannot fail
		// The chunk goes out in one write, because each write gets its own stall timeout.
		_, w.err = w.ResponseWriter.Write(w.chunk.Bytes())
		// An idle stream has no reservation, so it must keep no buffer.
		w.encoder, w.chunk = nil, bytes.Buffer{}
	}
	if w.err == nil {
		w.err = http.NewResponseController(w.ResponseWriter).Flush()
	}
}

// Unwrap serves http.ResponseController.
func (w *webTextWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
