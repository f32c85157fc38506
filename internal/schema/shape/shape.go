// Package shape describes the JSON that a schema decodes to, in terms that are the same for all
// formats, so that an export can give each field a typed column. It does no I/O.
package shape

import (
	"encoding/json/jsontext"
	"slices"
)

// Describer is implemented by the schemas of all formats.
type Describer interface {
	// NameMessage returns the Protobuf message of a payload, and "" for the other formats.
	NameMessage(payload []byte) string
	// Describe returns the type of that message's records, in time linear in the schema. For Avro,
	// message can name a branch of a top-level union.
	Describe(message string) *Type
}

// Flattener is a Describer whose types describe other JSON than the decoded value. In that JSON,
// alternatives that share a column are not wrapped, and such records have a field for their type.
type Flattener interface {
	// Flatten returns that JSON, which can be decoded itself. Errors: *storage.LimitError.
	Flatten(payload, decoded []byte) ([]byte, error)
}

// ValueField holds a value that is not a record.
const ValueField = "value"

// NameTypeField returns a free name for the field that holds the type of a record.
func NameTypeField(isTaken func(string) bool) string {
	name := "_type"
	for isTaken(name) {
		name += "_"
	}
	return name
}

// NewTypeField returns the field that holds the type of a record. Earlier versions of a schema can
// lack it, so its default is the type's name.
func NewTypeField(field, typeName string) Field {
	quoted, _ := jsontext.AppendQuote(nil, typeName) // schemas are UTF-8
	return Field{Name: field, Type: &Type{Kind: String}, Default: Constant(string(quoted)), IsTypeName: true}
}

// Constant returns a value for Field.Default.
func Constant(json string) func() string { return func() string { return json } }

// AddTypeField adds a member to the compact object with which text ends.
func AddTypeField(text []byte, field, typeName string) []byte {
	if text = text[:len(text)-1]; text[len(text)-1] != '{' {
		text = append(text, ',')
	}
	text, _ = jsontext.AppendQuote(append(text, `"`+field+`":`...), typeName) // schemas are UTF-8
	return append(text, '}')
}

// Kind is a class of values. Exports store these names.
type Kind string

// The kinds. Any value can also be null, and numbers can be quoted.
const (
	Null     Kind = "null"
	Boolean  Kind = "boolean"
	Integer  Kind = "integer"  // of 64 bits
	Unsigned Kind = "unsigned" // of 64 bits
	Double   Kind = "double"   // also NaN, Infinity or -Infinity
	Decimal  Kind = "decimal"
	String   Kind = "string"
	Bytes    Kind = "bytes" // in base64

	// These four are text, as in RFC 3339.
	Date           Kind = "date"
	Time           Kind = "time"
	Timestamp      Kind = "timestamp"
	LocalTimestamp Kind = "local_timestamp"

	Record Kind = "record"
	List   Kind = "list"
	Map    Kind = "map"
	Union  Kind = "union"
	// JSON is any value.
	JSON Kind = "json"
)

// Type describes a value. Types are shared, and can form cycles.
type Type struct {
	Kind Kind
	// Name is the full name of an Avro record or a Protobuf message, and Aliases are its former
	// names.
	Name    string
	Aliases []string
	// Precision and Scale are those of a Decimal.
	Precision, Scale int
	// PerSecond is the unit of a time that can also be given as a number, or 0.
	PerSecond int64
	// Fields are those of a Record.
	Fields []Field
	// IsClosed marks a Record of a JSON schema that allows no other members.
	IsClosed bool
	// Symbols has the names of a Protobuf enum's numbers. Such a String shows any other number as
	// it is. The map must not be modified.
	Symbols map[int32]string
	// IsDecimal marks a Record whose fields value and scale are those of confluent.type.Decimal.
	IsDecimal bool
	// Items is the type of the values in a List or a Map.
	Items *Type
	// Branches are those of a Union.
	Branches []*Type
}

// Field is a member of a Record.
type Field struct {
	Name string
	Type *Type
	// Default, if not nil, returns the JSON that a record without the field stands for, or "" if
	// there is none. It is a function, because a short default can expand to a large value.
	Default func() string
	// IsRequired and RefusesNull say that a JSON member cannot be absent, and cannot be null.
	IsRequired, RefusesNull bool
	// IsTypeName marks the field that a Flattener adds.
	IsTypeName bool
	// Number identifies a Protobuf field in all versions, and Aliases are the former names of an
	// Avro field.
	Number  int
	Aliases []string
}

// ListAlternatives returns the types that a value of t can have, other than Null and Union.
func (t *Type) ListAlternatives() (list []*Type) {
	seen := map[*Type]bool{}
	var visit func(*Type)
	visit = func(t *Type) {
		if seen[t] {
			return
		}
		seen[t] = true
		if t.Kind != Union && t.Kind != Null {
			list = append(list, t)
		}
		for _, branch := range t.Branches {
			visit(branch)
		}
	}
	visit(t)
	return list
}

// Merge returns one type for the result of ListAlternatives. Records get the fields of all, and
// alternatives that have nothing in common become JSON.
func Merge(alternatives []*Type) *Type {
	if len(alternatives) == 1 {
		return alternatives[0]
	}
	hasOther := func(is func(*Type) bool) bool {
		return slices.ContainsFunc(alternatives, func(t *Type) bool { return !is(t) })
	}
	switch {
	case len(alternatives) == 0:
		return &Type{Kind: JSON}
	case !hasOther(func(t *Type) bool { return t.Kind == alternatives[0].Kind && t.Scale == alternatives[0].Scale }):
	case !hasOther(func(t *Type) bool { return t.Kind == Integer || t.Kind == Double }):
		return &Type{Kind: Double}
	default:
		return &Type{Kind: JSON}
	}
	merged := &Type{Kind: alternatives[0].Kind, Scale: alternatives[0].Scale, Items: &Type{Kind: Union}}
	byName := map[string]*Type{}
	for _, t := range alternatives {
		merged.Precision = max(merged.Precision, t.Precision)
		if t.Items != nil {
			merged.Items.Branches = append(merged.Items.Branches, t.Items)
		}
		for _, f := range t.Fields {
			if byName[f.Name] == nil {
				byName[f.Name] = &Type{Kind: Union}
				merged.Fields = append(merged.Fields, Field{Name: f.Name, Type: byName[f.Name]})
			}
			byName[f.Name].Branches = append(byName[f.Name].Branches, f.Type)
		}
	}
	return merged
}
