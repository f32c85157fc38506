package schemas

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/ingest/textinput"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// NewEncoder returns a function that replaces the JSON of one request's keys or values by the wire
// format of their subject's latest version. It leaves a part to the validator if that names a
// schema already, or if its subject has no version. If keyField is not empty, the key is that field
// of the encoded value. The function's *rpc.Error concerns the whole request, and any other error
// only the record.
func (s *Service) NewEncoder(
	ctx context.Context, topic, keyField string, keys, values bool,
) (_ func(*batch.Record) error, err error) {
	var key, value schema.Compiled
	if keys {
		key, err = s.compileLatest(ctx, topic+"-key")
	}
	if values && err == nil {
		value, err = s.compileLatest(ctx, topic+"-value")
	}
	if err != nil {
		return nil, err
	}
	work := &workMeter{ticket: admission.From(ctx)}
	takeKey := newKeyTaker(ctx, work, value, keyField)
	return func(r *batch.Record) (err error) {
		if r.Value, err = encodePart(ctx, work, &value, "value", r.Value); err != nil {
			return err
		}
		written := r.Key
		if err := takeKey(r); err != nil {
			return err
		}
		isRespelled := !bytes.Equal(r.Key, written)
		r.Key, err = encodePart(ctx, work, &key, "key", r.Key)
		// A key schema can want the number that the stored field shows as a time or a symbol.
		if isRespelled && errors.Is(err, storage.ErrInvalid) {
			r.Key, err = encodePart(ctx, work, &key, "key", written)
		}
		return err
	}, nil
}

// newKeyTaker returns a function that replaces a key, as the input has spelled it, by the field of
// the encoded value. value is a result of compileLatest.
func newKeyTaker(ctx context.Context, work *workMeter, value schema.Compiled, field string) func(*batch.Record) error {
	g, hasSchema := value.Schema.(*gated)
	if field == "" || !hasSchema || value.Type == schema.JSON { // JSON is stored as it is spelled
		return func(*batch.Record) error { return nil }
	}
	value.Schema = g.Schema // one slot covers all of the reader's work
	keys := textinput.NewKeyReader(value, field)
	return func(r *batch.Record) error {
		if len(bytes.TrimSpace(r.Key)) == 0 { // in JSON, this is a string and not a missing value
			return nil
		}
		var b schema.Budget
		err := g.run(r.Value, &b, func() (err error) {
			r.Key, err = keys.Read(r.Value, r.Key, &b)
			return err
		})
		return cmp.Or(chargeWork(ctx, work, &b, len(r.Value), err), err)
	}
}

// chargeWork returns the error for the whole request, if any, after work that has ended with err.
func chargeWork(ctx context.Context, work *workMeter, b *schema.Budget, size int, err error) error {
	excess := work.add(ctx, b.Steps(), size)
	if ctx.Err() != nil || schema.IsPending(err) {
		return &rpc.Error{Reason: v1.Reason_OVERLOADED, Cause: errBusy}
	}
	return excess
}

// compileLatest returns the zero value if the subject has no version.
func (s *Service) compileLatest(ctx context.Context, subject string) (schema.Compiled, error) {
	lookup, cancel := context.WithTimeout(ctx, maxLookupTime)
	defer cancel()
	v, err := s.registry.FindVersion(lookup, subject, registry.Latest)
	if errors.Is(err, registry.ErrSubjectNotFound) || errors.Is(err, registry.ErrVersionNotFound) {
		return schema.Compiled{}, nil
	} else if err != nil {
		return schema.Compiled{}, err
	}
	k, err := s.find(lookup, schema.Name{ID: v.ID}, time.Now(), func(*Known) bool { return true })
	if err != nil {
		return schema.Compiled{}, err
	}
	compiled, err := s.compile(lookup, k)
	return s.gate(ctx, compiled), err
}

func encodePart(
	ctx context.Context, work *workMeter, s *schema.Compiled, part string, text []byte,
) (data []byte, err error) {
	if _, isFramed := schema.ParseFrame(text, nil, ""); s.Schema == nil || text == nil || isFramed {
		return text, nil
	}
	var b schema.Budget
	data = schema.AppendPrefix(nil, s.ID)
	start := len(data)
	if part == "key" {
		data, err = schema.AppendKey(data, s.Schema, text, "", &b)
	} else {
		data, err = s.AppendPayload(data, text, "", &b)
	}
	if err == nil {
		err = s.CheckWritable(data[start:])
	}
	if refusal := chargeWork(ctx, work, &b, len(text), err); refusal != nil {
		return nil, refusal
	}
	if err != nil {
		return nil, fmt.Errorf("the %s does not fit schema %d, which the topic requires: %s: %w",
			part, s.ID, storage.Text(err), storage.ErrInvalid)
	}
	return data, nil
}
