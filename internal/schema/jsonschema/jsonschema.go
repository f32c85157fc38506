// Package jsonschema implements schema.Schema for JSON Schema, drafts 4 to 2020-12. A schema
// without $schema is of draft 7, as in Confluent's registry.
//
// A library checks the schema and resolves its references. Records are validated here, because the
// library cannot count its work: it calls its hooks only after the subschemas of a value, a hook
// cannot stop it, and none covers enum, uniqueItems or the tree of errors.
//
// Numbers are compared exactly. Patterns are Go's regular expressions. The keyword format is
// enforced up to draft 7, except for the format regex, and is an annotation in later drafts.
package jsonschema

import (
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// bytesPerStep is how much text counts as one step when it is scanned, hashed or copied.
const bytesPerStep = 32

// compiled is the schema.Schema. It never changes.
type compiled struct {
	root *node
	// dynamic is set if the target of a reference depends on the path that leads to it.
	dynamic  bool
	steps    int
	warnings []string
	title    string
}

// NameType implements schema.TypeNamer.
func (*compiled) NameType([]byte) string { return "" }

// NameOnlyType implements schema.TypeNamer. Serializers name subjects after the title too.
func (c *compiled) NameOnlyType() string { return c.title }

// ListWarnings implements schema.Warner.
func (c *compiled) ListWarnings() []string { return c.warnings }

// CountSteps returns the work of compiling the schema, which also bounds its memory. A short
// pattern can take thousands.
func (c *compiled) CountSteps() int { return c.steps }

// Compile parses a schema. Errors: storage.ErrInvalid, *storage.LimitError.
func Compile(source *schema.Source) (schema.Schema, error) {
	if err := source.Check(); err != nil {
		return nil, err
	}
	l := loader{budget: new(schema.Budget), documents: map[string]bool{}, patterns: map[string]*pattern{}}
	root, err := l.load(source)
	if err != nil {
		return nil, err
	}
	c, err := convert(root, l.documents, l.budget)
	if err != nil {
		return nil, err
	}
	c.title = root.Title
	for _, text := range slices.Sorted(maps.Keys(l.patterns)) {
		if p := l.patterns[text]; p != nil && p.unsupported != nil && len(c.warnings) < schema.MaxWarnings {
			c.warnings = append(c.warnings, storage.Text(p.unsupported))
		}
	}
	return c, nil
}

// Validate implements schema.Schema.
func (c *compiled) Validate(payload []byte, b *schema.Budget) error {
	v, err := parseValue(payload, b)
	if err != nil {
		return err
	}
	e := evaluator{budget: b}
	return e.check(c.root, v, nil)
}

// AppendJSON implements schema.Schema. It accepts any JSON value, whatever the schema says.
func (*compiled) AppendJSON(dst, payload []byte, b *schema.Budget) ([]byte, error) {
	if err := b.CheckJSON(payload, schema.LimitDepth); err != nil {
		return dst, err
	}
	return appendCompact(dst, payload)
}

// AppendPayload implements schema.Schema.
func (c *compiled) AppendPayload(dst, text []byte, _ string, b *schema.Budget) ([]byte, error) {
	if err := c.Validate(text, b); err != nil {
		return dst, err
	}
	return appendCompact(dst, text)
}

func appendCompact(dst, text []byte) ([]byte, error) {
	out, err := jsontext.AppendFormat(dst, text, jsontext.PreserveRawStrings(true))
	if err != nil {
		return dst, describeSyntax(err)
	}
	return out, nil
}

// describeSyntax drops the parser's message, which quotes the record.
func describeSyntax(err error) error {
	syntax, ok := errors.AsType[*jsontext.SyntacticError](err)
	switch {
	case !ok:
		return schema.Mismatchf("the record is not one JSON value")
	case syntax.Err == jsontext.ErrDuplicateName:
		return schema.Mismatchf("an object repeats a name at byte %d", syntax.ByteOffset)
	}
	return schema.Mismatchf("the record is not valid JSON at byte %d", syntax.ByteOffset)
}

func invalidf(format string, args ...any) error {
	return fmt.Errorf("the JSON schema is not valid: %s: %w", fmt.Sprintf(format, args...), storage.ErrInvalid)
}

// isLimit tells an error that ends all work from a mismatch, after which another branch can fit.
func isLimit(err error) bool {
	_, ok := err.(*storage.LimitError)
	return ok
}
