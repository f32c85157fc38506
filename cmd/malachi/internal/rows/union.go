package rows

// This file binds and reads the records of a union, whose fields can have the same names.

import (
	"cmp"
	"encoding/json"
	"slices"

	"github.com/malachilog/malachi/internal/schema/shape"
)

// splitUnion returns the named records of a union, each with the field for its name, or else
// the one merged record.
func splitUnion(merged *shape.Type, alternatives []*shape.Type) (types []*shape.Type) {
	last := alternatives[len(alternatives)-1]
	if last.Name != "" || len(last.Fields) != 1 || !last.Fields[0].IsTypeName {
		return []*shape.Type{merged}
	}
	for _, t := range alternatives {
		if t.Name != "" {
			named := *t
			named.Fields = append(slices.Clip(t.Fields), shape.NewTypeField(last.Fields[0].Name, t.Name))
			types = append(types, &named)
		}
	}
	return types
}

// fieldGroup has the fields of a union's records that agree in their name and type, and so can
// share a column.
type fieldGroup struct {
	// declared is the union of their types.
	declared *shape.Type
	bound    *binding
}

// groupFields returns the group of each field of some record types.
func (b *binder) groupFields(record *Column, types []*shape.Type) map[*shape.Field]*fieldGroup {
	type groupKey struct{ name, class string }
	groups, byKey := map[*shape.Field]*fieldGroup{}, map[groupKey]*fieldGroup{}
	// 0.8.0 has put the fields that disagree into one column, where its rows still have them.
	isReleasedJSON := record.listReleasedJSON()
	for _, t := range types {
		for i := range t.Fields {
			f := &t.Fields[i]
			key := groupKey{name: f.Name}
			if len(types) > 1 && !isReleasedJSON[f.Name] {
				key.class = b.sketch("", f.Type).classify()
			}
			if byKey[key] == nil {
				byKey[key] = &fieldGroup{declared: &shape.Type{Kind: shape.Union}}
			}
			group := byKey[key]
			group.declared.Branches, groups[f] = append(group.declared.Branches, f.Type), group
		}
	}
	return groups
}

// bindInGroup takes the position that match has found for a field. It returns the field's binding,
// or nil, and the position of the column that the field must claim.
func (m *matcher) bindInGroup(position int, f *shape.Field, group *fieldGroup, path string) (*binding, int) {
	if position >= 0 {
		position = m.joinNamesake(position, f, path)
	}
	bound := group.bound
	if bound == nil || (position >= 0 && position != m.findPrimary(bound.index)) {
		bound = m.bindField(position, f, group.declared, path)
	}
	if bound == nil {
		return nil, -1
	}
	group.bound = cmp.Or(group.bound, bound)
	return bound, m.findPrimary(bound.index)
}

// readBranch reads a record with the binding of its own type.
func (r *cellReader) readBranch(b *binding) []any {
	text, _ := r.in.ReadValue()
	var name string
	_ = json.Unmarshal(splitMembers(text)[b.typeField], &name) // a stored default can lack it
	outer := r.in
	r.in = newJSONDecoder(text)
	cells := r.readRecord(cmp.Or(b.branches[name], b.branches[cutNamespace(name)], b))
	r.in = outer
	return cells
}

// bindStoredBranches gives each type in a record column the fields of its own sources.
func bindStoredBranches(b *binding, fields []*binding) {
	position := b.column.findTypeName()
	if position < 0 {
		return
	}
	b.typeField, b.branches = b.column.Fields[position].Field, map[string]*binding{}
	for _, field := range fields {
		for _, s := range field.column.Sources {
			if b.branches[s.Record] == nil {
				b.branches[s.Record] = &binding{column: b.column, fields: map[string]*binding{}}
			}
			own := b.branches[s.Record].fields
			own[field.column.Field], own[s.Field] = field, cmp.Or(own[s.Field], field)
		}
	}
}
