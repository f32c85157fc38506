package records

import (
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Copy is the sections of a verbatim batch that a consumer gets as their producer has sent them.
type Copy struct {
	sections batch.Sections
	// Bytes is their size in a response. It is 0 if the batch must be converted instead.
	Bytes int
	// IsCut means that the batch has later records, which did not fit.
	IsCut bool
}

// PlanCopy selects the sections of a stored batch from an offset on, up to a size.
func PlanCopy(h *batch.Header, stored []byte, from storage.Offset, maxBytes int, codecs CodecSet) (c Copy) {
	rest := h.Sections(stored)
	start := rest
	for s := (batch.Section{}); !c.IsCut && rest.Next(&s); {
		first, size := h.Base+storage.Offset(s.Offset), HeaderBytes+len(s.Data)
		switch {
		case first+storage.Offset(s.Records) <= from:
			start = rest
		case first < from:
			// The client would skip the earlier records, but they may have been deleted.
			return Copy{}
		case !codecs.Has(s.Codec):
			return Copy{}
		case c.Bytes+size > maxBytes:
			c.IsCut = true
		default:
			c.sections = start[:len(start)-len(rest)]
			c.Bytes += size
		}
	}
	return c
}

// CountShare returns about how many of a batch's uncompressed bytes the copy has.
func (c Copy) CountShare(h *batch.Header) int {
	return int(int64(h.PlainBytes) * int64(len(c.sections)) / int64(h.PayloadBytes))
}

// Append is Exporter.Append for the batch that the copy was planned for. f.MaxBytes does not apply.
func (c Copy) Append(dst, stored []byte, base int64, f Format) ([]byte, error) {
	// A new checksum must not vouch for damaged bytes.
	h, err := batch.Verify(stored)
	if err != nil {
		return dst, err
	}
	for s := (batch.Section{}); c.sections.Next(&s); {
		first := base + int64(h.Base) + int64(s.Offset)
		w := writer{
			start: len(dst), count: int(s.Records), first: first, last: first + int64(s.Records) - 1,
			firstTime: s.BaseMillis, maxTime: s.MaxMillis,
		}
		attributes := uint16(s.Codec)
		if f.AppendTime {
			attributes |= flagAppendTime
			w.maxTime = toMillis(h.AppendTime)
		}
		w.out = append(append(dst, make([]byte, HeaderBytes)...), s.Data...)
		dst = w.finish(attributes)
	}
	return dst, nil
}
