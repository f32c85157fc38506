package fetch

import (
	"bytes"
	"context"
	"errors"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// maxDecodeSteps ends a page, also within a batch, whose small records can each take a million.
const maxDecodeSteps = 8 << 20

// decoding turns the keys and values of one page into JSON. A nil decoding leaves them as they are.
type decoding struct {
	newDecoder func() *schema.Decoder
	decoder    *schema.Decoder
	key        schema.Key
	replaces   bool // the records are returned as JSON
	searches   bool // the filter decodes the values, and has counted them
	steps      int
	decoded    int
	report     v1.DecodeReport
	text       []byte
}

// startDecoding returns nil unless the request asks for it. It replaces the request's filter.
func (s *Service) startDecoding(ctx context.Context, topic string, r *request) *decoding {
	hasKey := r.Filter != nil && r.Filter.DecodedKey != nil
	if !r.decode && !hasKey {
		return nil
	}
	d := &decoding{newDecoder: func() *schema.Decoder { return s.deps.NewDecoder(ctx) }, replaces: r.decode}
	d.renew()
	d.searches = r.decode && r.Filter != nil && len(r.Filter.Contains) > 0
	if !d.searches && !hasKey {
		return d
	}
	// A reader of whole batches repeats the search. It also gets the records whose schema is not
	// available, so that it can wait for the schema instead of passing them.
	f, defers := *r.Filter, r.encoding == v1.Encoding_RAW
	if d.searches {
		f.Decode = func(r *batch.Record, appended storage.Time) []byte {
			d.decoder.Appended = appended
			text, _, err := d.decode(r.Value, r.Headers, schema.ValueHeader, true)
			if defers && schema.IsPending(err) {
				return f.Contains
			}
			return text
		}
	}
	d.report.MatchedKeys = hasKey
	if hasKey {
		d.key = schema.Key{Text: f.DecodedKey, Topic: topic}
		f.MatchKey = func(r *batch.Record, appended storage.Time) bool {
			d.decoder.Appended = appended
			return d.matchKey(r, defers)
		}
	}
	f.IsSpent, r.Filter = d.isSpent, &f
	return d
}

func (d *decoding) matchKey(r *batch.Record, defers bool) bool {
	d.decoder.Steps = 0
	isMatch, err := d.key.Match(d.decoder, r.Key, r.Headers)
	d.steps += d.decoder.Steps
	if err != nil && !defers {
		d.countFailure(err)
	}
	return isMatch || (err != nil && defers)
}

func (d *decoding) countFailure(err error) {
	if d.report.Failed++; d.report.Failed == 1 {
		d.report.Reason = storage.Text(err)
	}
}

// renew forgets which schemas were missing, because a long poll can outlast their registration. It
// also frees the text and the compiled schemas.
func (d *decoding) renew() {
	if d != nil {
		d.decoder, d.text = d.newDecoder(), nil
		d.key = schema.Key{Text: d.key.Text, Topic: d.key.Topic}
	}
}

func (d *decoding) isSpent() bool { return d != nil && d.steps >= maxDecodeSteps }

// decode returns JSON that is valid until the next call, or else data (INV-Y5).
func (d *decoding) decode(
	data []byte, headers []batch.RecordHeader, header string, counts bool,
) (_ []byte, s schema.Compiled, err error) {
	d.decoder.Steps = 0
	d.text, s, err = d.decoder.AppendJSON(d.text[:0], data, headers, header)
	d.steps += d.decoder.Steps + len(d.text)/64
	if err == nil {
		data = d.text
	}
	if cap(d.text) > 2*schema.SmallBytes { // no memory is reserved for it
		d.text = nil
	}
	switch {
	case !counts || errors.Is(err, schema.ErrNoFrame):
	case err == nil:
		d.decoded++
	default:
		d.countFailure(err)
	}
	return data, s, err
}

// schemaUses describes the key and the value of a record.
type schemaUses struct{ key, value *v1.SchemaUse }

func (u schemaUses) label(r *v1.FetchedRecord) { r.KeySchema, r.ValueSchema = u.key, u.value }

// apply replaces the key and the value of m by JSON, and returns the bytes that it has allocated.
func (d *decoding) apply(m *filter.Match) (uses schemaUses, allocated int) {
	if d == nil || !d.replaces {
		return uses, 0
	}
	d.decoder.Appended = m.AppendTime
	replace := func(data *[]byte, header string, counts bool) *v1.SchemaUse {
		text, s, err := d.decode(*data, m.Headers, header, counts)
		switch {
		case errors.Is(err, schema.ErrNoFrame):
			return nil
		case err != nil:
			return &v1.SchemaUse{Id: int32(s.ID), Type: string(s.Type), Error: storage.Text(err)}
		}
		*data, allocated = bytes.Clone(text), allocated+len(text)
		return &v1.SchemaUse{Id: int32(s.ID), Type: string(s.Type), Message: s.TypeName}
	}
	if m.Key != nil {
		uses.key = replace(&m.Key, schema.KeyHeader, true)
	}
	if !m.Tombstone {
		uses.value = replace(&m.Value, schema.ValueHeader, !d.searches)
	}
	return uses, allocated + len(uses.key.GetError()) + len(uses.value.GetError())
}

// finishDecoding charges the work, and returns the report.
func (s *Service) finishDecoding(d *decoding, ticket *admission.Ticket) *v1.DecodeReport {
	if d == nil {
		return nil
	}
	ticket.Charge(d.steps * schema.StepBytes)
	s.deps.ObserveDecoding(d.decoded, int(d.report.Failed))
	return &d.report
}
