package schema

import (
	"encoding/hex"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// StepBytes is what a step counts against a user's rate of bytes.
const StepBytes = 8

// These bound the schemas that a Decoder remembers, and so keeps in memory.
const maxNames, maxWeight = 1024, 512 << 10

// lookupSteps is the cost of finding a subject, which no cache holds.
const lookupSteps = 16 << 10

// ErrNoFrame is the result of decoding bytes that do not name a schema.
var ErrNoFrame = errors.New("it is not in the wire format of a schema registry")

// Compiled is a schema with its identity.
type Compiled struct {
	Schema
	ID   ID
	Type Type
	// Weight is a measure of its memory, or 0.
	Weight int
	// TypeName is set by Decoder.AppendJSON. See TypeNamer.
	TypeName string
	// LengthBefore is the append time before which a payload can start with its length. It is 0
	// unless the whole schema is Avro's bytes: see length.go.
	LengthBefore storage.Time
}

// lookupError is an error of Decoder.Find.
type lookupError struct{ error }

func (e lookupError) Unwrap() error { return e.error }

// IsPending reports whether an error of a Decoder is no fault of the record, so that a later
// attempt, or another user, may decode it.
func IsPending(err error) bool {
	_, isLookup := errors.AsType[lookupError](err)
	return isLookup || errors.Is(err, storage.ErrOverloaded)
}

// Decoder turns keys and values into JSON. It is for one goroutine.
type Decoder struct {
	// Find returns a schema, or the reason why it is not available. It is usually asked once
	// for each.
	Find func(Name) (Compiled, error)
	// FindLatest, if not nil, returns the latest version of a subject. Its Schema is nil if the
	// caller sees no such subject. It is not asked again after an error.
	FindLatest func(subject string) (Compiled, error)
	// Appended is the append time of the record that is decoded next. The caller sets it.
	Appended storage.Time
	// Steps is the work so far.
	Steps int

	known     map[Name]lookup
	weight    int
	latestErr error
}

type lookup struct {
	Compiled
	err error
}

// Resolve returns the payload of a key or value, and its schema. header is KeyHeader or
// ValueHeader. After an error of Find, the schema has only an ID, if the data names one. Errors:
// ErrNoFrame, *Mismatch, and those of Find.
func (d *Decoder) Resolve(data []byte, headers []batch.RecordHeader, header string) ([]byte, Compiled, error) {
	frame, ok := ParseFrame(data, headers, header)
	if !ok {
		return nil, Compiled{}, ErrNoFrame
	}
	found, ok := d.known[frame.Name]
	if !ok {
		if found.Compiled, found.err = d.Find(frame.Name); found.err != nil {
			found = lookup{Compiled{ID: frame.ID}, lookupError{fmt.Errorf("%s: %w", frame.Name, found.err)}}
		}
		if d.weight += found.Weight; d.known == nil || len(d.known) == maxNames || d.weight > maxWeight {
			d.known, d.weight = map[Name]lookup{}, found.Weight
		}
		d.known[frame.Name] = found
	}
	if found.err != nil {
		return nil, found.Compiled, found.err
	}
	payload, err := frame.payloadFor(found.Type)
	return found.dropLength(payload, d.Appended), found.Compiled, err
}

// findLatest returns only errors for which IsPending is true.
func (d *Decoder) findLatest(subject string) (Compiled, error) {
	if d.FindLatest == nil || d.latestErr != nil {
		return Compiled{}, d.latestErr
	}
	d.Steps += lookupSteps
	latest, err := d.FindLatest(subject)
	if err != nil {
		d.latestErr = lookupError{fmt.Errorf("subject %.200q: %w", subject, err)}
	}
	return latest, d.latestErr
}

// AppendJSON appends a key or value as JSON, or returns dst with the reason why it cannot. The
// caller must then use the bytes as they are (INV-Y5). Errors: those of Resolve and of a Schema.
func (d *Decoder) AppendJSON(dst, data []byte, headers []batch.RecordHeader, header string) ([]byte, Compiled, error) {
	payload, s, err := d.Resolve(data, headers, header)
	if err != nil {
		return dst, s, err
	}
	if namer, ok := s.Schema.(TypeNamer); ok {
		s.TypeName = namer.NameType(payload)
	}
	var b Budget
	dst, err = s.AppendJSON(dst, payload, &b)
	d.Steps += b.Steps() // a failed attempt has cost this work too
	if err != nil {
		err = fmt.Errorf("%s: %w", Name{ID: s.ID}, err)
	}
	return dst, s, err
}

// String returns the form for messages, such as "schema 7".
func (n Name) String() string {
	if n.ID == 0 {
		return "schema " + hex.EncodeToString(n.GUID[:])
	}
	return fmt.Sprint("schema ", n.ID)
}
