package avro

import (
	"encoding/binary"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
	"github.com/malachilog/malachi/storage"
)

// The JSON of a union is the value of its branch, unless the encoder could take that value for
// another branch. It is then wrapped, as {"branch": value}. This file decides when.

// class is a set of the types of JSON.
type class uint8

const (
	classNull class = 1 << iota
	classBoolean
	classNumber
	classText
	classArray
	classObject
)

// classify returns the types of JSON that n prints or accepts.
func (n *node) classify() (c class) {
	switch n.logical.(type) {
	case timeType, decimalType:
		return classNumber | classText
	}
	switch n.kind {
	case kindNull:
		return classNull
	case kindBoolean:
		return classBoolean
	case kindInt, kindLong:
		return classNumber
	case kindFloat, kindDouble:
		return classNumber | classText // "NaN"
	case kindArray:
		return classArray
	case kindRecord, kindMap:
		return classObject
	case kindUnion:
		for _, branch := range n.branches {
			c |= branch.classify()
		}
		return c | classObject // a wrapper
	default:
		return classText
	}
}

// unionMarker finds the branches that look alike, once all named types are defined.
type unionMarker struct {
	// Once the budget is spent, all records with the same field names count as alike.
	budget schema.Budget
	// firstWith and twinOf lead from field names, and from a record, to the first such record.
	firstWith map[string]*node
	twinOf    map[*node]*node
}

func markUnions(root *node, unions []*node) {
	m := unionMarker{firstWith: map[string]*node{}, twinOf: map[*node]*node{}}
	for _, n := range unions {
		m.markAmbiguous(n)
		n.planColumn()
		root.needsFlattening = root.needsFlattening || n.typeField != "" || (n.isOneColumn && len(n.ambiguous) > 0)
	}
}

func (m *unionMarker) findTwin(record *node) *node {
	if m.twinOf[record] == nil {
		names := fmt.Sprintf("%q", slices.Sorted(maps.Keys(record.index)))
		if m.firstWith[names] == nil {
			m.firstWith[names] = record
		}
		m.twinOf[record] = m.firstWith[names]
	}
	return m.twinOf[record]
}

func (m *unionMarker) markAmbiguous(n *node) {
	var seen, repeated class
	twins, names := map[*node][]*node{}, map[string]bool{}
	for _, branch := range n.branches {
		repeated |= seen & branch.classify()
		seen |= branch.classify()
		names[branch.name] = true
		if branch.kind == kindRecord {
			twin := m.findTwin(branch)
			twins[twin] = append(twins[twin], branch)
			n.records++
		}
	}
	if repeated == 0 {
		return
	}
	n.ambiguous = map[string]bool{}
	for _, branch := range n.branches {
		isAmbiguous := branch.classify()&repeated != 0
		if branch.kind == kindRecord { // the encoder prefers a record that has exactly the given fields
			isAmbiguous = slices.ContainsFunc(twins[m.findTwin(branch)], func(other *node) bool {
				return other != branch && m.areAlike(branch, other)
			})
		}
		if isAmbiguous {
			n.ambiguous[branch.name] = true
		}
	}
	for _, branch := range n.branches {
		resemblesWrapper := branch.kind == kindMap || (len(branch.fields) == 1 && names[branch.fields[0].name])
		if resemblesWrapper && len(n.ambiguous) > 0 {
			n.ambiguous[branch.name] = true
		}
	}
}

// areAlike reports false only if no JSON fits both of two records with the same field names.
func (m *unionMarker) areAlike(a, b *node) bool {
	for _, f := range a.fields {
		g := b.fields[b.index[f.name]]
		if m.budget.Spend(1+len(f.branches)+len(g.branches)+len(f.symbols)) != nil {
			return true
		}
		areEnums := f.kind == kindEnum && g.kind == kindEnum
		if f.classify()&g.classify() == 0 || (areEnums && !slices.ContainsFunc(f.symbols, g.has)) {
			return false
		}
	}
	return true
}

// has reports whether a record has a field, or an enum a symbol.
func (n *node) has(name string) bool {
	_, found := n.index[name]
	return found
}

// planColumn decides how Flatten prints a union.
func (n *node) planColumn() {
	var types []*shape.Type
	for _, branch := range n.branches {
		if branch.kind != kindNull {
			types = append(types, branch.describeKind())
		}
	}
	if n.isOneColumn = shape.Merge(types).Kind != shape.JSON; n.isOneColumn && n.records > 1 {
		n.typeField = shape.NameTypeField(func(name string) bool {
			return slices.ContainsFunc(n.branches, func(branch *node) bool { return branch.has(name) })
		})
	}
}

// NameType implements schema.TypeNamer, for a union of several records.
func (n *node) NameType(payload []byte) string {
	if n.records < 2 {
		return ""
	}
	i, size := binary.Varint(payload)
	if size <= 0 || uint64(i) >= uint64(len(n.branches)) {
		return ""
	}
	return n.branches[i].name
}

// ListTypes returns the names that NameType can return for a schema, if it is an Avro union.
func ListTypes(s schema.Schema) (names []string) {
	if n, isAvro := s.(*node); isAvro && n.records > 1 {
		for _, branch := range n.branches {
			names = append(names, branch.name)
		}
	}
	return names
}

// NameOnlyType implements schema.TypeNamer.
func (n *node) NameOnlyType() string {
	if n.records == 1 {
		n = n.branches[slices.IndexFunc(n.branches, func(branch *node) bool { return branch.kind == kindRecord })]
	}
	if n.kind == kindRecord || n.kind == kindEnum || n.kind == kindFixed {
		return n.name
	}
	return ""
}

// readUnion counts no level, because a branch is never a union.
func (d *decoder) readUnion(n *node) error {
	i, err := d.takeIndex(len(n.branches), "branches")
	if err != nil {
		return err
	}
	branch, payload, start := n.branches[i], d.in, len(d.out)
	if err := d.read(branch); err != nil || !d.prints {
		return err
	}
	if d.flattens && n.isOneColumn {
		if n.typeField != "" && branch.kind == kindRecord {
			d.out = shape.AddTypeField(d.out, n.typeField, branch.name)
		}
		return nil
	}
	if !n.ambiguous[branch.name] {
		return nil
	}
	wraps := true
	if branch.kind == kindMap {
		wraps, err = n.mayMistakeMap(payload), d.budget.Spend(len(n.branches))
	} else if branch.kind != kindRecord {
		wraps, err = n.mistakesScalar(i, d.out[start:], d.budget)
	}
	if err != nil || !wraps {
		return err
	}
	opening, _ := jsontext.AppendQuote([]byte{'{'}, branch.name) // the source is UTF-8
	d.out = append(slices.Insert(d.out, start, append(opening, ':')...), '}')
	const movedPerStep = 1024
	return d.budget.Spend((len(d.out) - start) / movedPerStep)
}

// mayMistakeMap reports false if the first key of a valid map rules out a record and a wrapper.
func (n *node) mayMistakeMap(payload []byte) bool {
	d := decoder{in: payload}
	count, _ := d.takeLong()
	if count == 0 {
		return n.records > 0
	} else if count < 0 {
		_, _ = d.takeLong() // the size of the block
	}
	first, _ := d.takeSized()
	key := string(first[:min(len(first), LimitName.Max+1)])
	return n.ambiguous[key] ||
		slices.ContainsFunc(n.branches, func(branch *node) bool { return branch.kind == kindRecord && branch.has(key) })
}

// mistakesScalar asks the encoder whether it would give a number or a string to another branch.
func (n *node) mistakesScalar(branch int, text []byte, b *schema.Budget) (bool, error) {
	var value any = json.Number(text)
	if text[0] == '"' {
		unquoted, _ := jsontext.AppendUnquote(nil, text) // it was just printed
		value = string(unquoted)
	}
	e := encoder{end: math.MaxInt, budget: b}
	err := e.writeUnion(n, value)
	if errors.Is(err, storage.ErrTooLarge) {
		return false, err
	}
	chosen, _ := binary.Varint(e.out)
	return err != nil || chosen != int64(branch), nil
}
