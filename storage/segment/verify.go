package segment

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// readChunk is how much a scan reads at once.
const readChunk = 1 << 20

// Damage describes the first corruption in a file. It matches storage.ErrCorrupt.
type Damage struct {
	Pos    int64
	Reason error
}

func (d *Damage) Error() string { return fmt.Sprintf("damage at byte %d: %v", d.Pos, d.Reason) }

// Unwrap returns storage.ErrCorrupt and the reason.
func (d *Damage) Unwrap() []error { return []error{storage.ErrCorrupt, d.Reason} }

// ReadHeader reads and checks the header at the front of f.
func ReadHeader(f io.ReaderAt) (Header, []byte, error) {
	b := make([]byte, 16)
	if _, err := f.ReadAt(b, 0); err != nil && !errors.Is(err, io.EOF) {
		return Header{}, nil, err
	}
	n, err := HeaderLength(b)
	if err != nil {
		return Header{}, nil, err
	}
	b = make([]byte, n)
	if got, err := f.ReadAt(b, 0); got < n {
		if err != nil && !errors.Is(err, io.EOF) {
			return Header{}, nil, err
		}
		return Header{}, nil, fmt.Errorf("truncated segment header: %w", storage.ErrCorrupt)
	}
	h, _, err := ParseHeader(b)
	return h, b, err
}

// HoldsAtMostHeader reports whether a file is what a crash can leave of a header that was never
// fsynced: any prefix of the header, in which any sector can be zeros.
func HoldsAtMostHeader(f io.ReaderAt, size int64) (bool, error) {
	if size == 0 || size > MaxHeaderBytes {
		return size == 0, nil
	}
	var start [16]byte
	var trailer [trailerBytes]byte
	if _, err := f.ReadAt(start[:], 0); err != nil && !errors.Is(err, io.EOF) {
		return false, err
	}
	if _, err := f.ReadAt(trailer[:], max(0, size-trailerBytes)); err != nil && !errors.Is(err, io.EOF) {
		return false, err
	}
	if _, err := FooterLength(trailer[:]); err == nil {
		return false, nil // the file was sealed, so a corrupt header is damage
	}
	length, err := HeaderLength(start[:])
	return start == [16]byte{} || (err == nil && size <= int64(length)), nil
}

// Scan reads the batches in [t.Pos, limit), verifies their CRCs and offset continuity, and adds
// them to t. fn, if not nil, is called for each batch and must not retain it. On corruption it
// returns a *Damage, and t covers the valid prefix.
func Scan(f io.ReaderAt, t *Summary, limit int64, fn func(h *batch.Header, raw []byte) error) error {
	var buf []byte
	at := t.Pos // position of buf[0]
	for t.Pos < limit {
		// Each iteration either consumes one batch from the buffer, or refills the buffer from
		// t.Pos. need is the size of a header at first, and the batch's size once its header is
		// known.
		rest := buf[t.Pos-at:]
		need := batch.HeaderSize
		if len(rest) >= need {
			h, err := batch.ParseHeader(rest)
			if err != nil {
				return &Damage{t.Pos, err}
			}
			need = h.Size()
			if t.Pos+int64(need) > limit {
				return &Damage{t.Pos, fmt.Errorf("batch of %d bytes runs over the end of the data at %d", need, limit)}
			}
			if len(rest) >= need {
				if err := addVerifiedBatch(t, rest[:need], fn); err != nil {
					return err
				}
				continue
			}
		}
		if t.Pos+int64(need) > limit {
			return &Damage{t.Pos, fmt.Errorf("%d trailing bytes are too short for a batch", limit-t.Pos)}
		}
		size := int(min(int64(max(need, readChunk)), limit-t.Pos))
		if cap(buf) < size {
			buf = make([]byte, 0, size)
		}
		n, err := f.ReadAt(buf[:size], t.Pos)
		if err != nil && !errors.Is(err, io.EOF) {
			return fmt.Errorf("read at byte %d: %w", t.Pos, err)
		}
		if n < need {
			return &Damage{
				t.Pos, fmt.Errorf("file ends at byte %d, before the end of its data at %d", t.Pos+int64(n), limit),
			}
		}
		buf, at = buf[:n], t.Pos
	}
	return nil
}

func addVerifiedBatch(t *Summary, raw []byte, fn func(h *batch.Header, raw []byte) error) error {
	h, err := batch.Verify(raw)
	if err != nil {
		return &Damage{t.Pos, err}
	}
	pos := t.Pos
	if err := t.Add(&h, raw); err != nil {
		return &Damage{pos, err}
	}
	if fn != nil {
		return fn(&h, raw)
	}
	return nil
}

// ReadFooter reads the footer of a sealed file of size bytes whose header is headerBytes long.
func ReadFooter(f io.ReaderAt, size, headerBytes int64) (Summary, error) {
	var trailer [trailerBytes]byte
	if size < headerBytes+footerFixed+trailerBytes {
		return Summary{}, fmt.Errorf("segment file of %d bytes has no footer: %w", size, storage.ErrCorrupt)
	}
	if _, err := f.ReadAt(trailer[:], size-trailerBytes); err != nil && !errors.Is(err, io.EOF) {
		return Summary{}, fmt.Errorf("read trailer: %w", err)
	}
	n, err := FooterLength(trailer[:])
	if err != nil {
		return Summary{}, err
	}
	if int64(n) > size-headerBytes {
		return Summary{}, fmt.Errorf("segment footer of %d bytes in a file of %d: %w", n, size, storage.ErrCorrupt)
	}
	b := make([]byte, n)
	if _, err := f.ReadAt(b, size-int64(n)); err != nil && !errors.Is(err, io.EOF) {
		return Summary{}, fmt.Errorf("read footer: %w", err)
	}
	t, err := ParseFooter(b, headerBytes)
	if err == nil && t.Pos+int64(n) != size {
		return Summary{}, fmt.Errorf("segment footer at byte %d says that data end at %d: %w",
			size-int64(n), t.Pos, storage.ErrCorrupt)
	}
	return t, err
}

// Verify checks a sealed file's header and batches, and that the footer matches them. It returns
// the verified part even on error. fn is as in Scan.
func Verify(f io.ReaderAt, size int64, fn func(h *batch.Header, raw []byte) error) (Header, Summary, error) {
	h, raw, err := ReadHeader(f)
	if err != nil {
		return Header{}, Summary{}, &Damage{0, err}
	}
	t := NewSummary(h, len(raw))
	footer, err := ReadFooter(f, size, int64(len(raw)))
	if err != nil {
		return h, t, &Damage{size, err}
	}
	if err := Scan(f, &t, footer.Pos, fn); err != nil {
		return h, t, err
	}
	if err := checkFooter(f, &t, size); err != nil {
		return h, t, err
	}
	return h, t, nil
}

func checkFooter(f io.ReaderAt, t *Summary, size int64) error {
	want := t.Footer()
	if int64(len(want)) != size-t.Pos {
		return &Damage{t.Pos, fmt.Errorf("footer has %d bytes, expected %d", size-t.Pos, len(want))}
	}
	got := make([]byte, len(want))
	if _, err := f.ReadAt(got, t.Pos); err != nil && !errors.Is(err, io.EOF) {
		return fmt.Errorf("read footer: %w", err)
	}
	for i := range got {
		if got[i] != want[i] {
			return &Damage{t.Pos + int64(i), errors.New("footer does not match the batches")}
		}
	}
	return nil
}

// RebuildFooter computes a sealed file's footer and its position from the verified batches. The
// result is byte-identical to the original, or an error. If want is set, the batches must match its
// end and digest. Otherwise they must be followed by exactly a footer's length, or by a prefix of
// the computed footer that includes the end and digest. It writes nothing.
func RebuildFooter(f io.ReaderAt, size int64, want *Summary) (pos int64, footer []byte, err error) {
	h, raw, err := ReadHeader(f)
	if err != nil {
		return 0, nil, &Damage{0, err}
	}
	t := NewSummary(h, len(raw))
	if want != nil {
		if err := Scan(f, &t, min(want.Pos, size), nil); err != nil {
			return 0, nil, err
		}
		if t.End != want.End || t.Digest != want.Digest {
			return 0, nil, &Damage{
				t.Pos, fmt.Errorf("batches end at %d with digest %016x, but the metadata has %d and %016x",
					t.End, uint64(t.Digest), want.End, uint64(want.Digest)),
			}
		}
		return t.Pos, t.Footer(), nil
	}
	scanErr := Scan(f, &t, size, nil) // stops where the batches stop
	var damage *Damage
	if scanErr != nil && !errors.As(scanErr, &damage) {
		return 0, nil, scanErr
	}
	// Without the metadata, a corrupt batch looks like the start of a corrupt footer. Sealing the
	// shorter prefix would silently drop records, so the remaining bytes must fit the footer
	// (INV-R3).
	footer = t.Footer()
	if t.Pos+int64(len(footer)) != size && !isTruncatedFooter(f, t.Pos, size, footer) {
		return 0, nil, &Damage{
			t.Pos, fmt.Errorf("%d bytes follow the last batch that verifies, its footer would be %d: %w",
				size-t.Pos, len(footer), storage.ErrCorrupt),
		}
	}
	return t.Pos, footer, nil
}

// isTruncatedFooter reports whether the bytes from pos are a prefix of footer that is long enough
// to prove that no batch is missing.
func isTruncatedFooter(f io.ReaderAt, pos, size int64, footer []byte) bool {
	if size < pos+footerProof || size > pos+int64(len(footer)) {
		return false
	}
	tail := make([]byte, size-pos)
	n, _ := f.ReadAt(tail, pos) // a failed read proves nothing
	return n == len(tail) && bytes.HasPrefix(footer, tail)
}

// FirstBatch locates the first batch of a segment with an unreadable header. It returns the index
// of the first valid batch header in b with the given base, or -1. The caller must confirm the
// match with the segment's digest.
func FirstBatch(b []byte, base storage.Offset) int {
	magic := binary.LittleEndian.AppendUint32(nil, batch.Magic)
	for at := 0; ; at++ {
		i := bytes.Index(b[at:], magic)
		if i < 0 {
			return -1
		}
		at += i
		if h, err := batch.ParseHeader(b[at:]); err == nil && h.Base == base {
			return at
		}
	}
}
