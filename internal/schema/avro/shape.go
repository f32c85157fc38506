package avro

import (
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// NameMessage implements shape.Describer.
func (*node) NameMessage([]byte) string { return "" }

// Describe implements shape.Describer.
func (n *node) Describe(name string) *shape.Type {
	if i := slices.IndexFunc(n.branches, func(branch *node) bool { return branch.name == name }); i >= 0 {
		n = n.branches[i]
	}
	return n.describe(map[*node]*shape.Type{})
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

func (n *node) describe(known map[*node]*shape.Type) *shape.Type {
	if known[n] != nil {
		return known[n]
	}
	t := n.describeKind()
	known[n] = t
	for _, f := range n.fields {
		t.Fields = append(t.Fields, shape.Field{Name: f.name, Type: f.describe(known), Aliases: f.aliases})
	}
	for _, branch := range n.branches {
		t.Branches = append(t.Branches, branch.describe(known))
	}
	if n.typeField != "" {
		name := shape.Field{Name: n.typeField, Type: &shape.Type{Kind: shape.String}}
		t.Branches = append(t.Branches, &shape.Type{Kind: shape.Record, Fields: []shape.Field{name}})
	}
	if n.items != nil {
		t.Items = n.items.describe(known)
	}
	return t
}
