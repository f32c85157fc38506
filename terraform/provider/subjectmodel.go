package provider

import (
	"encoding/json/jsontext"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

// subjectModel holds a malachi_schema. In a plan, any value can be unknown.
type subjectModel struct {
	Subject       types.String `tfsdk:"subject"`
	Type          types.String `tfsdk:"type"`
	Schema        types.String `tfsdk:"schema"`
	References    types.List   `tfsdk:"references"`
	Compatibility types.String `tfsdk:"compatibility"`
	SchemaID      types.Int64  `tfsdk:"schema_id"`
	Version       types.Int64  `tfsdk:"version"`
}

var referenceType = types.ObjectType{AttrTypes: map[string]attr.Type{
	"name": types.StringType, "subject": types.StringType, "version": types.Int64Type,
}}

// oneOf validates an attribute that has few values.
func oneOf(name string, values ...string) rule {
	return func(s string) error {
		if !slices.Contains(values, s) {
			return fmt.Errorf("%s %q: want one of %s", name, s, strings.Join(values, ", "))
		}
		return nil
	}
}

// toAPI returns the schema, and whether all of it is known.
func (m subjectModel) toAPI() (s schemaclient.Schema, known bool) {
	s.Type, s.Text = m.Type.ValueString(), m.Schema.ValueString()
	known = !m.Type.IsUnknown() && !m.Schema.IsUnknown() && !m.References.IsUnknown()
	for _, element := range m.References.Elements() {
		fields := element.(types.Object).Attributes()
		name, _ := fields["name"].(types.String)
		subject, _ := fields["subject"].(types.String)
		version, _ := fields["version"].(types.Int64)
		known = known && !element.IsUnknown() && !name.IsUnknown() && !subject.IsUnknown() && !version.IsUnknown()
		s.References = append(s.References, schemaclient.Reference{
			Name: name.ValueString(), Subject: subject.ValueString(), Version: int32(version.ValueInt64()),
		})
	}
	return s, known
}

// hasSchemaOf reports whether m is known to need no other version than now.
func (m subjectModel) hasSchemaOf(now subjectModel) bool {
	a, known := m.toAPI()
	b, _ := now.toAPI()
	return known && m.Subject.Equal(now.Subject) && a.Type == b.Type && isSameText(a.Type, a.Text, b.Text) &&
		slices.Equal(a.References, b.References)
}

// refreshedFrom returns m with another version.
func (m subjectModel) refreshedFrom(v schemaclient.Version) subjectModel {
	m.Type, m.Schema = types.StringValue(v.Type), types.StringValue(v.Text)
	m.SchemaID, m.Version = types.Int64Value(int64(v.ID)), types.Int64Value(int64(v.Number))
	var references []attr.Value
	for _, r := range v.References {
		references = append(references, types.ObjectValueMust(referenceType.AttrTypes, map[string]attr.Value{
			"name": types.StringValue(r.Name), "subject": types.StringValue(r.Subject),
			"version": types.Int64Value(int64(r.Version)),
		}))
	}
	if len(references)+len(m.References.Elements()) > 0 { // null and an empty list both stay
		m.References = types.ListValueMust(referenceType, references)
	}
	return m
}

// protobufToken matches a string, a comment, a word or any other character.
var protobufToken = regexp.MustCompile(`"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|//.*|/\*(?s:.*?)\*/|\w+|\S`)

// isSameText reports whether two schemas differ only in whitespace, or in the order of JSON names.
func isSameText(schemaType, a, b string) bool {
	normalize := func(text string) string {
		text = strings.TrimPrefix(text, "\ufeff")
		if schemaType != "PROTOBUF" {
			v := jsontext.Value(text)
			if v.Format(jsontext.ReorderRawObjects(true)) != nil {
				return text
			}
			return string(v)
		}
		tokens := protobufToken.FindAllString(text, -1)
		for i, token := range tokens {
			if token[0] == '/' {
				tokens[i] = strings.Join(strings.Fields(token), " ")
			}
		}
		return strings.Join(tokens, "\n")
	}
	return normalize(a) == normalize(b)
}
