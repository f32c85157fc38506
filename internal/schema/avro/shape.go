package avro

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
	"github.com/malachilog/malachi/storage"
)

// NameMessage implements shape.Describer.
func (*node) NameMessage([]byte) string { return "" }

// Describe implements shape.Describer.
func (n *node) Describe(name string) *shape.Type {
	if i := slices.IndexFunc(n.branches, func(branch *node) bool { return branch.name == name }); i >= 0 {
		n = n.branches[i]
	}
	d := describer{known: map[*node]*shape.Type{}}
	return d.describe(n)
}

// Flatten implements shape.Flattener.
func (n *node) Flatten(payload, decoded []byte) ([]byte, error) {
	if !n.needsFlattening {
		return decoded, nil
	}
	d := decoder{in: payload, budget: new(schema.Budget), prints: true, flattens: true}
	err := d.readWhole(n)
	return d.out, err
}

// WrapBranches turns a union of records and other types into a union of only records, with the same
// payloads. Each other type becomes a record of that name, with the one field shape.ValueField. Any
// other schema is returned as it is.
func WrapBranches(s schema.Schema) schema.Schema {
	n, isAvro := s.(*node)
	if !isAvro || n.records == 0 || n.isOneColumn {
		return s
	}
	wrapped := &node{kind: kindUnion, name: n.name, needsFlattening: true}
	for _, branch := range n.branches {
		if branch.kind != kindRecord && branch.kind != kindNull {
			value := field{node: branch, name: shape.ValueField, key: []byte(`"` + shape.ValueField + `":`)}
			branch = &node{
				kind: kindRecord, name: branch.name, fields: []field{value}, index: map[string]int{value.name: 0},
			}
		}
		if branch.kind == kindRecord {
			wrapped.records++
		}
		wrapped.branches = append(wrapped.branches, branch)
	}
	wrapped.planColumn()
	return wrapped
}

var shapeKinds = map[kind]shape.Kind{
	kindNull: shape.Null, kindBoolean: shape.Boolean, kindInt: shape.Integer, kindLong: shape.Integer,
	kindFloat: shape.Double, kindDouble: shape.Double, kindBytes: shape.Bytes, kindString: shape.String,
	kindFixed: shape.Bytes, kindEnum: shape.String, kindRecord: shape.Record, kindArray: shape.List,
	kindMap: shape.Map, kindUnion: shape.Union,
}

var timeKinds = map[string]shape.Kind{
	time.DateOnly: shape.Date, timeOfDay: shape.Time, time.RFC3339Nano: shape.Timestamp,
	localTime: shape.LocalTimestamp,
}

// describeKind leaves out the types within n.
func (n *node) describeKind() *shape.Type {
	t := &shape.Type{Kind: shapeKinds[n.kind]}
	switch logical := n.logical.(type) {
	case timeType:
		t.Kind, t.PerSecond = timeKinds[logical.layout], logical.perSecond
	case decimalType:
		t.Kind, t.Precision, t.Scale = shape.Decimal, logical.precision, logical.scale
	case uuidType:
		t.Kind = shape.String
	}
	return t
}

type describer struct {
	known map[*node]*shape.Type
	// budget is for all defaults together.
	budget schema.Budget
}

func (d *describer) describe(n *node) *shape.Type {
	if d.known[n] != nil {
		return d.known[n]
	}
	t := n.describeKind()
	d.known[n] = t
	if n.kind == kindRecord {
		t.Name, t.Aliases = n.name, slices.Sorted(maps.Keys(n.aliases))
	}
	for i := range n.fields {
		f := &n.fields[i]
		described := shape.Field{Name: f.name, Type: d.describe(f.node), Aliases: f.aliases}
		if f.hasDefault {
			described.Default = sync.OnceValue(func() string { return d.formatDefault(f) })
		}
		t.Fields = append(t.Fields, described)
	}
	for _, branch := range n.branches {
		t.Branches = append(t.Branches, d.describe(branch))
	}
	if n.typeField != "" {
		name := shape.NewTypeField(n.typeField, "")
		t.Branches = append(t.Branches, &shape.Type{Kind: shape.Record, Fields: []shape.Field{name}})
	}
	if n.items != nil {
		t.Items = d.describe(n.items)
	}
	return t
}

// formatDefault returns a field's default as Flatten prints it, or "" if it is not valid.
func (d *describer) formatDefault(f *field) string {
	e := encoder{end: storage.LimitRecord.Max, budget: &d.budget}
	if e.writeDefault(f) != nil {
		return ""
	}
	printer := decoder{in: e.out, budget: &d.budget, prints: true, flattens: true}
	if printer.read(f.node) != nil {
		return ""
	}
	return string(printer.out)
}
