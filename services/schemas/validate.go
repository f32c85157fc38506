package schemas

import (
	"context"
	"errors"
	"fmt"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// stepsPerByte bounds the work for a write by its size, beyond what one record may take. It
// suffices to match every byte with the largest pattern of a JSON Schema.
const stepsPerByte = 320

// validator checks the records of one write.
type validator struct {
	work       workMeter
	key, value *part // nil if it is not checked
}

// workMeter charges and bounds the work for the records of one write.
type workMeter struct {
	ticket       *admission.Ticket
	steps, bytes int
}

func (w *workMeter) add(ctx context.Context, steps, bytes int) error {
	w.steps, w.bytes = w.steps+steps, w.bytes+bytes
	if excess := steps*schema.StepBytes - bytes; excess > admission.MinCharge {
		w.ticket.ChargeWork(excess)
		if ctx.Err() != nil { // one request can hold many writes
			return ctx.Err()
		}
	}
	if w.steps > schema.LimitSteps.Max+w.bytes*stepsPerByte {
		return rpc.Fail(v1.Reason_LIMIT_EXCEEDED, nil,
			"the records take more than %d steps per byte to validate: send fewer at a time", stepsPerByte)
	}
	return nil
}

// part is the key or the value.
type part struct {
	service               *Service
	name, header, subject string
	decoder               schema.Decoder
}

// NewValidator returns a function that checks the records of one write, which has arrived already.
// It refuses a record with INVALID_RECORD, and can fail with storage.ErrUnavailable or
// storage.ErrOverloaded. It accepts tombstones, so that keys from before the validation can be
// deleted. It charges the caller of ctx, because the ticket of a write can be an internal one.
func (s *Service) NewValidator(ctx context.Context, topic string, keys, values bool) func(*batch.Record) error {
	v, since := &validator{work: workMeter{ticket: admission.From(ctx)}}, time.Now()
	newPart := func(name, header string) *part {
		p := &part{service: s, name: name, header: header, subject: topic + "-" + name}
		p.decoder.Appended = storage.Time(since.UnixNano())
		p.decoder.Find = func(name schema.Name) (schema.Compiled, error) {
			k, err := s.find(ctx, name, since, p.isVersion)
			if err != nil {
				return schema.Compiled{}, err
			}
			compiled, err := s.compile(ctx, k)
			return s.gate(ctx, compiled), err
		}
		return p
	}
	if keys {
		v.key = newPart("key", schema.KeyHeader)
	}
	if values {
		v.value = newPart("value", schema.ValueHeader)
	}
	return func(r *batch.Record) (err error) {
		if v.key != nil && r.Key != nil && !r.Tombstone {
			err = v.check(ctx, v.key, r.Key, r.Headers)
		}
		if v.value != nil && err == nil && !r.Tombstone {
			err = v.check(ctx, v.value, r.Value, r.Headers)
		}
		return err
	}
}

func (p *part) isVersion(k *Known) bool {
	for use := range k.Uses {
		if use.Subject == p.subject && !use.Deleted {
			return true
		}
	}
	return false
}

func (v *validator) check(ctx context.Context, p *part, data []byte, headers []batch.RecordHeader) error {
	payload, s, err := p.decoder.Resolve(data, headers, p.header)
	if err == nil {
		var b schema.Budget
		err = s.Validate(payload, &b)
		if excess := v.work.add(ctx, b.Steps(), len(data)); excess != nil {
			return excess
		}
	}
	if err == nil || errors.Is(err, storage.ErrUnavailable) || errors.Is(err, storage.ErrOverloaded) {
		return err
	}
	return p.refuse(s.ID, err)
}

func (p *part) refuse(id schema.ID, cause error) error {
	details := map[string]string{"subject": p.subject}
	if id != 0 {
		details["schema_id"] = fmt.Sprint(id)
	}
	if m, ok := errors.AsType[*schema.Mismatch](cause); ok && m.Field != "" {
		details["field"] = m.Field
	}
	problem := fmt.Sprintf("does not fit schema %d of subject %s: %s", id, p.subject, storage.Text(cause))
	switch {
	case errors.Is(cause, schema.ErrNoFrame):
		problem = "has no schema ID, which the topic requires: serialize it with a schema of subject " + p.subject
	case errors.Is(cause, registry.ErrSchemaNotFound):
		problem = fmt.Sprintf("names schema %d, which is not a version of subject %s: register it there", id, p.subject)
	}
	if !p.service.UsesOutside() && len(p.service.deps.Store.CachedSchemas().FindSubject(p.subject).ListLive()) == 0 {
		problem += ". That subject has no version yet, so the topic refuses all records"
	}
	details["problem"] = fmt.Sprintf("the %s %s", p.name, problem) // the message also gets the record's position
	return rpc.Fail(v1.Reason_INVALID_RECORD, details, "%s", details["problem"])
}
