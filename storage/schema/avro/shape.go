package avro

import (
	"time"

	"github.com/malachilog/malachi/storage/schema/shape"
)

// NameMessage implements shape.Describer.
func (*node) NameMessage([]byte) string { return "" }

// Describe implements shape.Describer.
func (n *node) Describe(string) *shape.Type { return n.describe(map[*node]*shape.Type{}) }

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

func (n *node) describe(known map[*node]*shape.Type) *shape.Type {
	if known[n] != nil {
		return known[n]
	}
	t := &shape.Type{Kind: shapeKinds[n.kind]}
	known[n] = t
	switch logical := n.logical.(type) {
	case timeType:
		t.Kind = timeKinds[logical.layout]
	case decimalType:
		t.Kind, t.Precision, t.Scale = shape.Decimal, logical.precision, logical.scale
	case uuidType:
		t.Kind = shape.String
	}
	for _, f := range n.fields {
		t.Fields = append(t.Fields, shape.Field{Name: f.name, Type: f.describe(known)})
	}
	for _, branch := range n.branches {
		t.Branches = append(t.Branches, branch.describe(known))
	}
	if n.items != nil {
		t.Items = n.items.describe(known)
	}
	return t
}
