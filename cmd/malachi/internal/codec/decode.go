package codec

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const (
	// failureTTL is how long a schema that was not found is not asked for again.
	failureTTL = 30 * time.Second
	// registryTimeout is how long a lookup is repeated while the brokers cannot reach the
	// registry.
	registryTimeout = 5 * time.Second
	retryDelay      = 500 * time.Millisecond
)

// ErrNoSchema stops a Decoder that has NeedsSchemas.
var ErrNoSchema = errors.New("a record names a schema that is not available")

// missingError is a schema that is not registered, or needs a grant.
type missingError struct{ error }

// Decoder turns keys and values into JSON. It is for one goroutine. The methods Decode and Err do
// nothing if it is nil.
type Decoder struct {
	// Timeout is how long a lookup is repeated while no broker responds.
	Timeout time.Duration
	// OnOutage, if not nil, makes an outage of the registry count like an outage of the brokers. It
	// is called once for each lookup that has to wait.
	OnOutage func(error)
	// NeedsSchemas stops the decoder at a schema that is not registered, or needs a grant.
	NeedsSchemas bool
	// MayHaveBinaryKeys exempts the prefixes of keys from NeedsSchemas. A number of 8 bytes often
	// looks like one. A filter has no exemption, because it would drop the record.
	MayHaveBinaryKeys bool
	// FindVersion, if not nil, returns the ID and the number of a subject's version, or of its
	// latest version for 0. It includes soft-deleted versions. Both are 0 if it is not available.
	FindVersion func(subject string, version int32) (schema.ID, int32)
	// ListSubjects returns the subjects in which the user sees a schema, sorted by name. It returns
	// none for the schemas of an outside registry, and after a failure that Err reports.
	ListSubjects func(id schema.ID) []string

	inner  schema.Decoder
	report *Report
	now    func() time.Time
	// failedAt is the time of the oldest failure that inner remembers, or zero.
	failedAt time.Time
	// isRegistryDown means that lookups are not repeated, until inner forgets its failures.
	isRegistryDown bool
	err            error

	// versions has the IDs that were looked up in each subject, or 0 for a version that is missing.
	versions map[string]map[int32]schema.ID

	key, value []byte
	headers    []batch.RecordHeader
}

// NewDecoder returns a decoder that asks the session's brokers for schemas, until ctx ends.
func NewDecoder(ctx context.Context, s *session.Session, report *Report) *Decoder {
	d := NewDecoderWith(ctx, report, func(name schema.Name) (schema.Compiled, error) {
		compiled, _, err := fetchSchema(ctx, s, toSchemaName(name))
		return compiled, err
	})
	d.inner.FindLatest = func(subject string) (schema.Compiled, error) {
		return d.retryLookup(ctx, func() (schema.Compiled, error) {
			compiled, _, err := fetchSchema(ctx, s, &v1.SchemaName{Subject: subject})
			if isAbsent(err) {
				err = nil
			}
			return compiled, err
		})
	}
	d.FindVersion = func(subject string, version int32) (schema.ID, int32) {
		return d.fetchVersion(ctx, s, subject, version)
	}
	d.ListSubjects = func(id schema.ID) []string { return d.fetchSubjects(ctx, s, id) }
	return d
}

// NewDecoderWith is NewDecoder for another source of schemas.
func NewDecoderWith(ctx context.Context, report *Report, fetch func(schema.Name) (schema.Compiled, error)) *Decoder {
	d := &Decoder{Timeout: 2 * time.Minute, report: report, now: time.Now}
	d.versions = map[string]map[int32]schema.ID{}
	d.ListSubjects = func(schema.ID) []string { return nil }
	d.inner.Find = func(name schema.Name) (schema.Compiled, error) {
		return d.retryLookup(ctx, func() (schema.Compiled, error) { return fetch(name) })
	}
	return d
}

func (d *Decoder) retryLookup(ctx context.Context, fetch func() (schema.Compiled, error)) (schema.Compiled, error) {
	for began, isFirst := d.now(), true; d.err == nil; isFirst = false {
		compiled, err := fetch()
		if err == nil {
			if compiled.LengthBefore == storage.Never && d.failedAt.IsZero() {
				d.failedAt = d.now() // so that it learns when the feature level is raised
			}
			return compiled, nil
		}
		if reason := d.judgeFailure(ctx, err, d.now().Sub(began)); reason != nil {
			if d.failedAt.IsZero() {
				d.failedAt = d.now()
			}
			return schema.Compiled{}, reason
		}
		if isFirst && d.OnOutage != nil {
			d.OnOutage(err)
		}
		_ = pause.For(ctx, retryDelay) // the next call reports a cancellation
	}
	return schema.Compiled{}, d.err
}

// stopIfMissing applies NeedsSchemas to an error.
func (d *Decoder) stopIfMissing(err error) {
	if _, isMissing := errors.AsType[missingError](err); isMissing && d.NeedsSchemas && d.err == nil {
		d.err = fmt.Errorf("%w (%w)", ErrNoSchema, err)
	}
}

// judgeFailure returns why a schema is not available, or nil to ask again. It stops the decoder
// if no schema would be: the records must not be passed on as bytes then.
func (d *Decoder) judgeFailure(ctx context.Context, err error, waited time.Duration) error {
	e, isCall := errors.AsType[*client.Error](err)
	switch {
	case ctx.Err() != nil:
		d.err = context.Cause(ctx)
	case !isCall:
		return err
	case e.Is(client.ErrUnauthenticated):
		d.err = err
	case e.Reason == v1.Reason_REASON_UNSPECIFIED, e.Reason == v1.Reason_SHUTTING_DOWN, e.Is(client.ErrOverloaded),
		e.Temporary() && d.OnOutage != nil:
		if !e.Temporary() || waited >= d.Timeout {
			d.err = err
		}
	case !e.Temporary():
		return missingError{errors.New(e.Message)}
	case d.isRegistryDown || waited >= registryTimeout: // INV-Y5
		d.isRegistryDown = true
		return errors.New(e.Message)
	}
	return d.err
}

// Err returns the failure that has stopped the decoder, such as an interrupt or an outage of all
// brokers. The caller must not save its position then, because a filter may have missed records.
func (d *Decoder) Err() error {
	if d == nil {
		return nil
	}
	return d.err
}

// Configure makes a consumer's filter search decoded values.
func (d *Decoder) Configure(cfg *client.ConsumeConfig) {
	cfg.OnUndecoded = d.report.AddUnsearched
	cfg.Decode = func(r *client.Record) []byte {
		text, _ := d.decodePart(&d.value, r.Value, r, schema.ValueHeader)
		return text
	}
}

// Decode replaces the key and the value by JSON that is valid until the next call, and sets
// r.Decoded. A part that cannot be decoded stays, and is reported (INV-Y5). It returns Err.
func (d *Decoder) Decode(r *client.Record) error {
	if d == nil {
		return nil
	}
	var uses client.Decoded
	if r.Key != nil {
		r.Key, uses.Key = d.decodePart(&d.key, r.Key, r, schema.KeyHeader)
	}
	if !r.Tombstone {
		r.Value, uses.Value = d.decodePart(&d.value, r.Value, r, schema.ValueHeader)
	}
	if d.err == nil && uses != (client.Decoded{}) {
		r.Decoded = &uses
		d.report.Note(r)
	}
	return d.err
}

// ResolveValue returns the payload and the schema of a value that has not been decoded yet.
func (d *Decoder) ResolveValue(r *client.Record) ([]byte, schema.Compiled, error) {
	return d.inner.Resolve(r.Value, d.prepare(r, schema.ValueHeader), schema.ValueHeader)
}

// NameOnlyType returns the name of a schema's only type, or "" if it has none or is not available.
func (d *Decoder) NameOnlyType(id int32) string {
	_, s, _ := d.inner.Resolve(schema.AppendPrefix(nil, schema.ID(id)), nil, "")
	return schema.NameType(s.Schema, nil)
}

// NameTypes adds the names that a broker omits from a decoded record, so that it equals the result
// of Decode. It returns Err.
func (d *Decoder) NameTypes(r *client.Record) error {
	if r.Decoded != nil {
		for _, use := range [...]*client.SchemaUse{r.Decoded.Key, r.Decoded.Value} {
			if use.IsJSON() && use.Message == "" {
				use.Message = d.NameOnlyType(use.ID)
			}
		}
	}
	return d.err
}

func (d *Decoder) decodePart(buffer *[]byte, data []byte, r *client.Record, header string) ([]byte, *client.SchemaUse) {
	headers := d.prepare(r, header)
	text, s, err := d.inner.AppendJSON((*buffer)[:0], data, headers, header)
	*buffer = text // the next call reuses it, even after an error
	if errors.Is(err, schema.ErrNoFrame) {
		return data, nil
	}
	use := &client.SchemaUse{ID: int32(s.ID), Type: string(s.Type), Message: s.TypeName}
	if err != nil {
		if mayBeBinary := d.MayHaveBinaryKeys && header == schema.KeyHeader && len(headers) == 0; !mayBeBinary {
			d.stopIfMissing(err)
		}
		text, use.Error = data, exit.Message(err)
	} else if use.Message == "" { // the ID means nothing in another cluster
		use.Message = schema.NameType(s.Schema, nil)
	}
	return text, use
}

// prepare forgets old failures, notes the append time, and returns the headers that can name a
// schema.
func (d *Decoder) prepare(r *client.Record, header string) []batch.RecordHeader {
	if !d.failedAt.IsZero() && d.now().Sub(d.failedAt) > failureTTL {
		d.inner = schema.Decoder{Find: d.inner.Find, FindLatest: d.inner.FindLatest}
		d.failedAt, d.isRegistryDown = time.Time{}, false
	}
	d.inner.Appended = storage.Time(r.AppendTime.UnixNano())
	d.headers = appendHeaders(d.headers[:0], r, header)
	return d.headers
}

func appendHeaders(dst []batch.RecordHeader, r *client.Record, name string) []batch.RecordHeader {
	for _, h := range r.Headers {
		if h.Key == name {
			dst = append(dst, batch.RecordHeader{Key: []byte(name), Value: h.Value})
		}
	}
	return dst
}

func parseFrame(data []byte, r *client.Record, header string) (schema.Frame, bool) {
	return schema.ParseFrame(data, appendHeaders(nil, r, header), header)
}
