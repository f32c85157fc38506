package avro

import (
	"bytes"
	"cmp"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"unicode/utf8"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// LimitName bounds names and namespaces, because the full name of each type repeats its namespace.
var LimitName = storage.Limit{Name: "avro_name_bytes", Subject: "Avro name or namespace", Unit: "bytes", Max: 500}

// Compile parses a schema. It takes any name that is not empty, and checks a default only where
// that is used, because registries have many schemas that a strict parser refuses. Errors:
// storage.ErrInvalid, *storage.LimitError.
func Compile(source *schema.Source) (schema.Schema, error) {
	p, root, err := parseSource(source)
	if err != nil {
		return nil, err
	}
	markUnions(root, p.unions)
	return root, nil
}

func parseSource(source *schema.Source) (*parser, *node, error) {
	if err := source.Check(); err != nil {
		return nil, nil, err
	}
	p := &parser{named: map[string]*node{}, definitions: map[*node]any{}}
	for _, r := range source.References {
		if _, err := p.parseText(r.Text); err != nil {
			return nil, nil, fmt.Errorf("reference %.200s: %w", r.Name, err)
		}
	}
	root, err := p.parseText(source.Text)
	if err != nil {
		return nil, nil, fmt.Errorf("the Avro schema is not valid: %w", err)
	}
	return p, root, nil
}

// parser has one table of names for a schema and its references.
type parser struct {
	budget      schema.Budget
	named       map[string]*node
	definitions map[*node]any
	// expected has the types that were used before their definition.
	expected []*node
	unions   []*node
	tree     any // of the last text
}

func (p *parser) parseText(text string) (*node, error) {
	if err := p.budget.CheckJSON([]byte(text), schema.LimitNesting); err != nil {
		return nil, err
	}
	tree, err := decodeJSON([]byte(text), jsontext.AllowDuplicateNames(true))
	if err != nil {
		return nil, describeSyntax(text, err)
	}
	p.tree = tree
	n, err := p.parse(tree, "")
	for ; err == nil && len(p.expected) > 0; p.expected = p.expected[1:] {
		if p.definitions[p.expected[0]] == nil {
			err = schema.Mismatchf("the type %s is unknown: define it, or add a reference", p.expected[0].name)
		}
	}
	return n, err
}

// describeSyntax gives the position as an editor shows it. Columns count characters.
func describeSyntax(text string, err error) error {
	syntax, ok := errors.AsType[*jsontext.SyntacticError](err)
	if !ok {
		return schema.Mismatchf("it is not JSON: %.500v", err)
	}
	before := text[:min(int(syntax.ByteOffset), len(text))]
	column := 1 + utf8.RuneCountInString(before[strings.LastIndexByte(before, '\n')+1:])
	return schema.Mismatchf("it is not JSON: line %d, column %d: %.500v",
		1+strings.Count(before, "\n"), column, syntax.Err)
}

func (p *parser) parse(tree any, namespace string) (_ *node, err error) {
	if branches, isUnion := tree.([]any); isUnion {
		return p.parseUnion(branches, namespace)
	}
	object, isObject := tree.(map[string]any)
	if isObject {
		tree = object["type"]
	}
	name, err := parseName("a type", tree)
	if err != nil {
		return nil, err
	}
	k, builtIn := kinds[name]
	n := &node{kind: k, name: name}
	switch {
	case !builtIn || (k > kindString && !isObject):
		return p.findNamed(name, namespace)
	case k == kindArray:
		n.items, err = p.parse(object["items"], namespace)
	case k == kindMap:
		n.items, err = p.parse(object["values"], namespace)
	case k > kindString:
		return p.define(k, object, namespace)
	default:
		n.logical, n.isUUID = findLogical(n, object), object["logicalType"] == "uuid"
	}
	return n, schema.InField("[*]", err)
}

func parseName(of string, value any) (string, error) {
	name, _ := value.(string)
	if len(name) > LimitName.Max {
		return "", LimitName.Exceeded(len(name))
	} else if name == "" {
		return "", schema.Mismatchf("want the name of %s, as a string", of)
	}
	return name, nil
}

func parseNames(of string, value any) (names []string, _ error) {
	list, isList := value.([]any)
	if !isList && value != nil {
		return nil, schema.Mismatchf("want a list, with the name of %s in each element", of)
	}
	for _, element := range list {
		name, err := parseName(of, element)
		if err != nil {
			return nil, err
		}
		names = append(names, name)
	}
	return names, nil
}

func qualify(name, namespace string) string {
	if namespace == "" || strings.Contains(name, ".") {
		return strings.TrimPrefix(name, ".")
	}
	return namespace + "." + name
}

// findNamed returns a node that define fills in later, if the name is not known yet.
func (p *parser) findNamed(name, namespace string) (*node, error) {
	full := qualify(name, namespace)
	n := cmp.Or(p.named[full], p.named[name])
	if n == nil {
		n = &node{name: full}
		p.named[full], p.expected = n, append(p.expected, n)
	}
	return n, p.budget.Spend(len(full) / bytesPerStep)
}

// define parses a fixed, an enum or a record. An identical definition may be repeated.
func (p *parser) define(k kind, object map[string]any, namespace string) (*node, error) {
	name, err := parseName("a record, an enum or a fixed", object["name"])
	if own, found := object["namespace"].(string); found {
		namespace = own
	}
	aliases, badAlias := parseNames("an alias", object["aliases"])
	if err = cmp.Or(err, badAlias); err != nil {
		return nil, err
	}
	if name = qualify(name, namespace); len(name) > LimitName.Max {
		return nil, LimitName.Exceeded(len(name))
	}
	n := cmp.Or(p.named[name], &node{name: name})
	if earlier := p.definitions[n]; reflect.DeepEqual(earlier, object) {
		return n, nil
	} else if builtIn, found := kinds[name]; earlier != nil || (found && builtIn <= kindString) {
		return nil, schema.Mismatchf("the type %s is defined twice", name)
	}
	p.named[name], p.definitions[n] = n, object
	n.kind, n.aliases, n.index = k, map[string]bool{}, map[string]int{}
	for _, alias := range aliases {
		n.aliases[alias] = true
	}
	switch k {
	case kindRecord:
		return n, p.parseFields(n, object["fields"])
	case kindEnum:
		return n, parseSymbols(n, object)
	default:
		size, ok := parseCount(object["size"])
		n.size = size
		if !ok {
			return nil, schema.Mismatchf("the size of %s must be 0 to %d", name, storage.LimitRecord.Max)
		}
		n.logical = findLogical(n, object)
		return n, nil
	}
}

// parseCount takes a whole number up to the size of a record, so that no sum of them overflows.
func parseCount(value any) (int, bool) {
	number, _ := value.(json.Number)
	count, err := number.Int64()
	return int(count), err == nil && count >= 0 && count <= int64(storage.LimitRecord.Max)
}

func parseSymbols(n *node, object map[string]any) (err error) {
	if n.symbols, err = parseNames("a symbol", object["symbols"]); err != nil {
		return err
	}
	for i, symbol := range n.symbols {
		n.index[symbol] = i
	}
	fallback, _ := object["default"].(string)
	_, n.hasDefault = n.index[fallback]
	if object["symbols"] == nil || len(n.index) < len(n.symbols) || (object["default"] != nil && !n.hasDefault) {
		return schema.Mismatchf("the enum %s needs distinct symbols, and its default must be one of them", n.name)
	}
	return nil
}

func (p *parser) parseFields(n *node, value any) error {
	list, isList := value.([]any)
	if !isList {
		return schema.Mismatchf("the record %s needs a list of fields", n.name)
	}
	namespace, _ := n.splitName()
	for i, element := range list {
		object, _ := element.(map[string]any)
		name, err := parseName("a field", object["name"])
		if _, repeated := n.index[name]; err != nil || repeated {
			return cmp.Or(err, schema.Mismatchf("the record %s has two fields with the name %s", n.name, name))
		}
		f := field{name: name}
		f.key, _ = jsontext.AppendQuote([]byte(",")[:min(i, 1)], name) // the source is UTF-8
		f.key = append(f.key, ':')
		f.fallback, f.hasDefault = object["default"]
		if f.aliases, err = parseNames("an alias", object["aliases"]); err == nil {
			f.node, err = p.parse(object["type"], namespace)
		}
		if err != nil {
			return schema.InField(name, err)
		}
		n.index[name], n.fields = i, append(n.fields, f)
	}
	return nil
}

func (p *parser) parseUnion(list []any, namespace string) (*node, error) {
	type key struct {
		name  string
		named bool
	}
	n, seen := &node{kind: kindUnion, name: "union"}, map[key]bool{}
	for _, element := range list {
		branch, err := p.parse(element, namespace)
		if err != nil {
			return nil, err
		}
		k := key{branch.name, p.named[branch.name] == branch}
		if seen[k] || branch.kind == kindUnion {
			return nil, schema.Mismatchf("a union cannot contain another %s", branch.name)
		}
		seen[k], n.branches = true, append(n.branches, branch)
	}
	p.unions = append(p.unions, n)
	return n, nil
}

// decodeJSON takes one value in UTF-8. Its numbers become json.Number.
func decodeJSON(text []byte, options ...jsontext.Options) (value any, _ error) {
	if err := new(jsontext.Value(bytes.Clone(text))).Format(options...); err != nil {
		return nil, err
	}
	d := json.NewDecoder(bytes.NewReader(text))
	d.UseNumber()
	err := d.Decode(&value)
	return value, err
}
