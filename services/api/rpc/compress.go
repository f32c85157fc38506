package rpc

import (
	"io"
	"net/http"
	"runtime"
	"strconv"
	"strings"

	"github.com/klauspost/compress/gzip"

	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/services/api/admission"
)

// minCompressedBytes is the size from which a JSON page is compressed. A smaller page takes only a
// few packets.
const minCompressedBytes = 4 << 10

// pageCompressors compresses the JSON pages of Fetch and Poll. Connect cannot: it would also
// compress the binary pages that the SDKs read, which makes those calls many times slower.
//
// It holds one compressor for each CPU, or nil until first use, which bounds their memory.
type pageCompressors chan *gzip.Writer

func newPageCompressors() pageCompressors {
	c := make(pageCompressors, runtime.GOMAXPROCS(0))
	for range cap(c) {
		c <- nil
	}
	return c
}

// compressPages compresses the large JSON pages of next for clients that accept gzip.
func (c pageCompressors) compressPages(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		isPage := r.URL.Path == malachiv1connect.FetchServiceFetchProcedure ||
			r.URL.Path == malachiv1connect.GroupServicePollProcedure
		if isPage && isUnaryJSON(r) && acceptsGzip(r.Header) {
			w = &pageWriter{ResponseWriter: w, compressors: c, request: bodyOf(r.Context())}
		}
		next.ServeHTTP(w, r)
	})
}

func isUnaryJSON(r *http.Request) bool {
	if r.Method == http.MethodGet {
		return r.URL.Query().Get("encoding") == "json"
	}
	return strings.HasPrefix(r.Header.Get("Content-Type"), "application/json")
}

// acceptsGzip reports whether Accept-Encoding names gzip, and does not give it the weight 0.
func acceptsGzip(header http.Header) bool {
	list := strings.ToLower(strings.Join(header.Values("Accept-Encoding"), ","))
	for entry := range strings.SplitSeq(strings.ReplaceAll(list, " ", ""), ",") {
		if name, weight, hasWeight := strings.Cut(entry, ";q="); name == "gzip" {
			q, _ := strconv.ParseFloat(weight, 64) // a malformed weight counts as 0
			return !hasWeight || q > 0
		}
	}
	return false
}

// compress writes page to out as gzip. It does no I/O, so a slow client never holds a compressor.
func (c pageCompressors) compress(out *fixedBuffer, page []byte) error {
	z := <-c
	if z == nil {
		z, _ = gzip.NewWriterLevel(nil, gzip.BestSpeed) // the level is valid
	}
	defer func() {
		z.Reset(io.Discard) // drops the reference to out
		c <- z
	}()
	z.Reset(out)
	if _, err := z.Write(page); err != nil {
		return err
	}
	return z.Close()
}

// fixedBuffer is a writer that fails instead of growing.
type fixedBuffer []byte

func (b *fixedBuffer) Write(p []byte) (int, error) {
	if len(p) > cap(*b)-len(*b) {
		return 0, io.ErrShortBuffer
	}
	*b = append(*b, p...)
	return len(p), nil
}

// pageWriter relies on Connect, which writes a unary message in one call, while the call still has
// its ticket. An error's header is written first, so an error stays uncompressed.
type pageWriter struct {
	http.ResponseWriter
	compressors pageCompressors
	request     *body
	hasHeader   bool
}

// WriteHeader implements http.ResponseWriter.
func (w *pageWriter) WriteHeader(status int) {
	w.hasHeader = true
	w.ResponseWriter.WriteHeader(status)
}

// Write sends the page unchanged if memory is short, or if gzip saves less than a fifth.
func (w *pageWriter) Write(page []byte) (int, error) {
	limit := len(page) - len(page)/5
	if w.hasHeader || len(page) < minCompressedBytes || !w.request.ticket.ReserveResponse(limit) {
		return w.ResponseWriter.Write(page)
	}
	buffer, release := admission.Borrow(limit)
	defer release()
	compressed := fixedBuffer(buffer[:0:limit])
	if w.compressors.compress(&compressed, page) != nil {
		return w.ResponseWriter.Write(page)
	}
	w.Header().Set("Content-Encoding", "gzip")
	if _, err := w.ResponseWriter.Write(compressed); err != nil {
		return 0, err
	}
	return len(page), nil
}

// Unwrap serves http.ResponseController.
func (w *pageWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
