package jsonschema

import (
	"cmp"
	"encoding/json"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// NameMessage implements shape.Describer.
func (*compiled) NameMessage([]byte) string { return "" }

// Describe implements shape.Describer. Conditions and patterns are ignored, so a valid record can
// have more members than its type.
func (c *compiled) Describe(string) *shape.Type {
	d := describer{known: map[*node]*shape.Type{}}
	return d.describe(c.root)
}

type describer struct {
	known  map[*node]*shape.Type
	budget schema.Budget
	// nullBudget is separate, so that refusesNull cannot cost a field its type.
	nullBudget schema.Budget
}

var (
	shapeKinds = map[types]shape.Kind{
		0: shape.Null, typeBoolean: shape.Boolean, typeInteger: shape.Integer, typeFraction: shape.Double,
		typeNumber: shape.Double, typeString: shape.String, typeArray: shape.List, typeObject: shape.Map,
	}
	formatKinds = map[string]shape.Kind{"date": shape.Date, "date-time": shape.Timestamp}
)

// summary is what the parts of a node say together.
type summary struct {
	types          types
	format         string
	items, members *node
	isTuple        bool
	branches       []*node
}

func summarize(parts []*node) summary {
	s := summary{types: parts[0].types &^ typeNull}
	for _, part := range parts {
		for _, e := range part.enums {
			s.types &= e.listTypes()
		}
		if part.format != nil {
			s.format = part.format.Name
		}
		s.items, s.members = cmp.Or(s.items, part.rest), cmp.Or(s.members, part.additional)
		s.isTuple, s.branches = s.isTuple || len(part.prefix) > 0, append(s.branches, part.branches...)
	}
	return s
}

func (d *describer) describe(n *node) *shape.Type {
	if d.known[n] != nil {
		return d.known[n]
	}
	parts, err := appendParts(nil, &d.budget, n)
	t := &shape.Type{Kind: shape.JSON}
	// Registered before its parts are described, because a schema can refer to itself.
	d.known[n] = t
	if err != nil || n == nil {
		return t
	}
	s := summarize(parts)
	if s.types&typeObject != 0 && (s.types == typeObject || s.types == typeAny&^typeNull) {
		t.Fields = d.describeProperties(parts)
	}
	kind := cmp.Or(shapeKinds[s.types], shape.JSON)
	switch {
	case len(t.Fields) > 0 && len(s.branches) > 0:
		t.Kind, t.Fields, t.Branches = shape.Union, nil, []*shape.Type{{Kind: shape.Record, Fields: t.Fields}}
		for _, branch := range s.branches { // the others only constrain the fields
			if b := d.describe(branch); b.Kind == shape.Record || b.Kind == shape.Union {
				t.Branches = append(t.Branches, b)
			}
		}
	case len(t.Fields) > 0:
		t.Kind, t.IsClosed = shape.Record, slices.ContainsFunc(parts, (*node).isClosed)
	case len(s.branches) > 0 && (kind == shape.JSON || kind == shape.Map || (kind == shape.List && s.items == nil)):
		t.Kind = shape.Union
		for _, branch := range s.branches {
			t.Branches = append(t.Branches, d.describe(branch))
		}
	case kind == shape.String:
		t.Kind = cmp.Or(formatKinds[s.format], kind)
	case kind == shape.List && !s.isTuple:
		t.Kind, t.Items = kind, d.describe(s.items)
	case kind == shape.Map && s.members != nil:
		t.Kind, t.Items = kind, d.describe(s.members)
	case kind != shape.List && kind != shape.Map:
		t.Kind = kind
	}
	return t
}

// describeProperties takes each property from the first part that gives it a type.
func (d *describer) describeProperties(parts []*node) (fields []shape.Field) {
	chosen, isRequired := map[string]*node{}, map[string]bool{}
	for _, part := range parts {
		if d.budget.Spend(len(part.properties.names)) != nil {
			return nil
		}
		for _, name := range part.required {
			isRequired[name] = true
		}
		for _, name := range part.properties.names {
			earlier, property := chosen[name], part.properties.nodes[name]
			if earlier == nil {
				fields = append(fields, shape.Field{Name: name})
			}
			if earlier == nil || (earlier.types == typeAny && property.types != typeAny) {
				chosen[name] = property
			}
		}
	}
	for i := range fields {
		property := chosen[fields[i].Name]
		fields[i].Type, fields[i].Default = d.describe(property), property.formatDefault
		fields[i].IsRequired, fields[i].RefusesNull = isRequired[fields[i].Name], d.refusesNull(property)
	}
	return fields
}

// isClosed reports whether an object can have only the members that its properties name.
func (n *node) isClosed() bool {
	return n.additional != nil && n.additional.types == 0 && len(n.patterns) == 0
}

// refusesNull looks only at the types and the enums, so it can miss that null is invalid.
func (d *describer) refusesNull(n *node) bool {
	parts, _ := appendParts(nil, &d.nullBudget, n)
	return slices.ContainsFunc(parts, func(part *node) bool {
		return part.types&typeNull == 0 ||
			slices.ContainsFunc(part.enums, func(e enum) bool { return e.listTypes()&typeNull == 0 })
	})
}

func (e enum) listTypes() (listed types) {
	for _, v := range e.values.children() {
		listed |= v[0].kind
	}
	return listed
}

// formatDefault returns the JSON of the keyword default, or "".
func (n *node) formatDefault() string {
	if n == nil || n.fallback == nil {
		return ""
	}
	text, _ := json.Marshal(*n.fallback) // it was parsed from JSON
	return string(text)
}
