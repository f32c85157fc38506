package registry

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// Draft is a schema as a client sends it.
type Draft struct {
	Subject string
	Owner   uint64
	Type    schema.Type
	Text    string
	// References have no IDs yet, and can name the version Latest.
	References []Reference
	// ID, GUID and Number apply only in an import.
	GUID   schema.GUID
	ID     schema.ID
	Number int32
}

// Compiler is formats.Compile. It is called for each version that is checked against, so it should
// cache, and fail once its caller has given up.
type Compiler func(*schema.Source) (schema.Schema, error)

// Incompatible refuses a schema because of an earlier version. It is a storage.ErrConflict.
type Incompatible struct {
	Version int32
	// Direction is Backward or Forward.
	Direction Compatibility
	Cause     error
}

// Error says which of the two cannot read the other, and why.
func (e *Incompatible) Error() string {
	if e.Direction == Backward {
		return fmt.Sprintf("the schema cannot read the records of version %d: %v", e.Version, e.Cause)
	}
	return fmt.Sprintf("version %d cannot read the records of the schema: %v", e.Version, e.Cause)
}

// Unwrap returns storage.ErrConflict.
func (*Incompatible) Unwrap() error { return storage.ErrConflict }

// Content is a draft whose references are resolved.
type Content struct {
	Source     *schema.Source
	References []Reference
	Digest     Digest
}

// Resolve returns what a draft would store. Errors: storage.ErrInvalid, *storage.LimitError.
func (t *Table) Resolve(d *Draft) (*Content, error) {
	if len(d.Text) > schema.LimitBytes.Max {
		return nil, schema.LimitBytes.Exceeded(len(d.Text))
	}
	if d.Type != schema.Protobuf { // the work for the digest grows with the depth
		if err := new(schema.Budget).CheckJSON([]byte(d.Text), schema.LimitNesting); err != nil {
			return nil, err
		}
	}
	text := compact(d.Type, strings.TrimPrefix(d.Text, "\ufeff")) // some editors add this mark
	references, err := t.resolveReferences(d.References)
	if err != nil {
		return nil, err
	}
	source, err := t.collectSource(d.Type, text, references)
	if err != nil {
		return nil, err
	}
	return &Content{source, references, computeDigest(d.Type, text, references)}, nil
}

// Prepare checks a draft, and returns its command. The command fails if t was stale, but an error
// is final only if t is current. Errors: *Incompatible, storage.ErrInvalid, *storage.LimitError,
// ErrMode, and those of compile.
func (t *Table) Prepare(d *Draft, compile Compiler) (*Registration, error) {
	if err := CheckSubject(d.Subject); err != nil {
		return nil, err
	}
	if d.ID < 0 || d.Number < 0 {
		return nil, fmt.Errorf("an ID and a version must be positive: %w", storage.ErrInvalid)
	}
	c, err := t.Resolve(d)
	if err != nil {
		return nil, err
	}
	compiled, err := compile(c.Source)
	if err != nil {
		return nil, err
	}
	plan := t.planCheck(d.Subject)
	r := &Registration{d.Subject, newEntry(d.Type, c.Source.Text, c.References, d.Owner), d.Number, plan.digest()}
	r.Entry.ID = d.ID
	if d.ID != 0 {
		r.Entry.ImportedGUID = d.GUID
	}
	if _, found := t.FindRegistered(r); found {
		r.Checked = Digest{} // it was not checked, and its version could be deleted before the command
		return r, nil
	}
	if err = t.checkCurrent(r); err == nil && d.ID == 0 {
		err = t.runCheck(plan, compiled, compile)
	}
	if err != nil {
		return nil, err
	}
	return r, nil
}

func (t *Table) resolveReferences(named []Reference) ([]Reference, error) {
	if len(named) > schema.LimitReferences.Max {
		return nil, schema.LimitReferences.Exceeded(len(named))
	}
	references, size := slices.Clone(named), 0
	for i, r := range references {
		if size += len(r.Name); size > schema.LimitBytes.Max { // a source counts a repeated one only once
			return nil, schema.LimitBytes.Exceeded(0)
		}
		v, err := t.FindReferable(r.Subject, r.Version)
		if err != nil {
			return nil, fmt.Errorf("reference %.200q to version %d of subject %.200q: %s: register it first: %w",
				r.Name, r.Version, r.Subject, err.Error(), storage.ErrInvalid)
		}
		references[i].Version, references[i].ID = v.Number, v.ID
	}
	return references, nil
}

// ReadSource returns a schema with all that it refers to. Errors: storage.ErrCorrupt.
func (t *Table) ReadSource(e *Entry) (*schema.Source, error) {
	text, err := e.ReadText()
	if err != nil {
		return nil, err
	}
	return t.collectSource(e.Type, text, e.References)
}

func (t *Table) collectSource(of schema.Type, text string, references []Reference) (*schema.Source, error) {
	c := collector{table: t, source: schema.Source{Type: of, Text: text}, named: map[string]bool{}}
	if err := c.source.Check(); err != nil {
		return nil, err
	}
	return &c.source, c.collect(references)
}

// collector adds references to a source, each after its own.
type collector struct {
	table  *Table
	source schema.Source
	named  map[string]bool
}

func (c *collector) collect(references []Reference) error {
	for _, r := range references {
		if c.named[r.Name] { // the first version with a name wins, as in Confluent's clients
			continue
		}
		c.named[r.Name] = true
		if len(c.named) > schema.LimitReferences.Max {
			return schema.LimitReferences.Exceeded(0)
		}
		e, err := c.table.FindEntry(schema.Name{ID: r.ID})
		if err != nil {
			return fmt.Errorf("reference %.200q is missing: %w", r.Name, storage.ErrCorrupt)
		}
		if e.Type != c.source.Type {
			return fmt.Errorf("reference %.200q is of type %s: %w", r.Name, e.Type, storage.ErrInvalid)
		}
		text, err := e.ReadText()
		if err == nil {
			err = c.collect(e.References)
		}
		if err != nil {
			return err
		}
		c.source.References = append(c.source.References, schema.Reference{Name: r.Name, Text: text})
		if err := c.source.Check(); err != nil {
			return err
		}
	}
	return nil
}

// check is what a new version of a subject must be compatible with.
type check struct {
	level   Compatibility
	against []Version
}

func (t *Table) planCheck(subject string) check {
	c := check{t.FindSettings(subject).Compatibility, t.FindSubject(subject).ListLive()}
	if c.level == None {
		c.against = nil
	} else if c.level&Transitive == 0 {
		c.against = c.against[max(len(c.against)-1, 0):]
	}
	return c
}

// Check applies a subject's compatibility level to a schema and one version, or for All to the
// versions that a registration is checked against. Errors: *Incompatible, those of Subject.Find
// and of compile.
func (t *Table) Check(subject string, number int32, next schema.Schema, compile Compiler) error {
	plan := t.planCheck(subject)
	if number != All {
		v, err := t.FindSubject(subject).Find(number, false)
		if err != nil {
			return err
		}
		plan.against = []Version{v}
	}
	return t.runCheck(plan, next, compile)
}

// digest needs no counter of changes, because an ID never names two schemas.
func (c check) digest() Digest {
	b := []byte{byte(c.level)}
	for _, v := range c.against {
		b = binary.BigEndian.AppendUint32(b, uint32(v.ID))
	}
	return sha256.Sum256(b)
}

func (t *Table) runCheck(c check, next schema.Schema, compile Compiler) error {
	for _, v := range slices.Backward(c.against) {
		source, err := t.ReadSource(t.getEntry(v.ID))
		var earlier schema.Schema
		if err == nil {
			earlier, err = compile(source)
		}
		for _, direction := range []Compatibility{Backward, Forward} {
			if err != nil || c.level&direction == 0 {
				continue
			}
			reader, writer := next, earlier
			if direction == Forward {
				reader, writer = earlier, next
			}
			if err = reader.CheckReads(writer, new(schema.Budget)); errors.Is(err, storage.ErrInvalid) {
				return &Incompatible{v.Number, direction, err}
			}
		}
		if err != nil {
			return fmt.Errorf("compare it with version %d: %w", v.Number, err)
		}
	}
	return nil
}
