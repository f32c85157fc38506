package jsonschema

import (
	"errors"
	"fmt"
	"testing"

	"github.com/malachilog/malachi/internal/schema"
)

func TestChangesFollowConfluentsRules(t *testing.T) {
	const (
		a, closed = `"properties":{"a":{"type":"string"}}`, `"additionalProperties":false`
		ab        = `"properties":{"a":{"type":"string"},"b":{"type":"integer"}}`
		fallback  = `"properties":{"a":{"type":"string","default":""}}`
		list      = `"properties":{"next":{"$ref":"#"}}`
		hard      = `"oneOf":[{"required":["a"]},{"required":["b"]}],"not":{"pattern":"x"},"contains":{"const":1},` +
			`"if":{"minimum":1},"then":{"multipleOf":2},"dependencies":{"a":["c"]},"patternProperties":{"x":false}`
		sealed = draft2020 + `"unevaluatedProperties":false,`
	)
	// backward is the refusal if the new schema reads the old one, and forward that of the reverse.
	for _, c := range []struct{ old, new, backward, forward string }{
		{`"type":"integer"`, `"type":"number"`, "", "allows number, and the reader only integer (type)"},
		{`"type":"string"`, `"type":["string","null"]`, "", "(type)"},
		{`"minLength":2`, `"minLength":1`, "", "(minLength)"},
		{`"maxLength":2`, ``, "", "(maxLength)"},
		{`"pattern":"a"`, `"pattern":"b"`, "(pattern)", "(pattern)"},
		{`"format":"date"`, ``, "", "(format)"},
		{`"exclusiveMinimum":1`, `"minimum":1`, "", "(exclusiveMinimum)"},
		{`"maximum":1`, `"maximum":1.5`, "", "(maximum)"},
		{`"multipleOf":0.6`, `"multipleOf":0.2`, "", "(multipleOf)"},
		{`"enum":["a"]`, `"enum":["b","a"]`, "", "refuses value 1 of the writer's enum"},
		{`"const":"a"`, `"type":"string"`, "", "(const)"},
		{`"type":"boolean"`, `"enum":[true,false]`, "", ""},

		{ab, a, "", "field b: the writer's content model is open"},
		{a, `"properties":{"a":{"type":"string"},"b":{}}`, "", ""},
		{a + `,` + closed, ab + `,` + closed, "", "field b: the writer allows it, and the reader does not (additionalProperties)"},
		{a + `,` + closed, a, "", "(additionalProperties)"},
		{a + `,"additionalProperties":{"type":"integer"}`, ab + `,"additionalProperties":{"type":"integer"}`, "", ""},
		{a + `,"patternProperties":{"^b":{"type":"number"}}`, ab + `,"patternProperties":{"^b":{"type":"number"}}`, "field b", ""},
		{`"patternProperties":{"^b":{"minimum":1}},` + closed, `"patternProperties":{"^b":{}},` + closed, "", "(patternProperties)"},
		{a + `,"required":["a"]`, a, "", "field a: the writer can omit it"},
		{`"maxProperties":1`, `"maxProperties":2`, "", "(maxProperties)"},
		{`"dependencies":{"a":["b","c"]}`, `"dependencies":{"a":["b"]}`, "", "(dependencies)"},
		{`"propertyNames":{"maxLength":1}`, `"propertyNames":{"maxLength":2}`, "", "(propertyNames)"},
		{sealed + `"allOf":[{` + a + `}]`, sealed + `"allOf":[{` + ab + `}]`, "", "(unevaluatedProperties)"},
		{sealed + `"anyOf":[{` + a + `}]`, sealed + `"anyOf":[{` + ab + `}]`, "(unevaluatedProperties)", "(unevaluatedProperties)"},

		{`"items":{"type":"integer"}`, `"items":{"type":"number"}`, "", "field [*]"},
		{`"items":[{},{"type":"null"}]`, `"items":[{}]`, "", "field [1]"},
		{`"items":[{}],"additionalItems":false`, draft2020 + `"prefixItems":[{},{}],"items":false`, "", "(items)"},
		{`"items":[{"type":"null"}]`, `"items":{"type":"null"}`, "field [*]", ""},
		{`"minItems":1`, ``, "", "(minItems)"},
		{`"uniqueItems":true`, ``, "", "(uniqueItems)"},
		{`"contains":{"minimum":2}`, `"contains":{"minimum":1}`, "", "(contains)"},

		{`"type":"string"`, `"oneOf":[{"type":"null"},{"type":"string"}]`, "", "(type)"},
		{`"type":["null","string"]`, `"anyOf":[{"type":"null"},{"type":"string"}]`, "", ""},
		{`"anyOf":[{"minimum":2},{"maximum":0}]`, `"anyOf":[{"maximum":0},{"minimum":1}]`, "", "(anyOf)"},
		{`"allOf":[{` + a + `},{"required":["a"]}]`, a + `,"required":["a"]`, "", ""},
		{`"allOf":[{"minimum":1},{"maximum":2}]`, `"allOf":[{"minimum":1}]`, "", "(maximum)"},
		{`"not":{"type":"number"}`, `"not":{"type":"integer"}`, "", "(not)"},
		{`"if":{"minimum":1},"then":{"maximum":2}`, `"if":{"minimum":2},"then":{"maximum":2}`, "(if)", "(if)"},
		{list + `,"maxProperties":1`, list + `,"maxProperties":2`, "", "(maxProperties)"},
		{hard + `,"maxLength":1`, hard + `,"maxLength":2`, "", "(maxLength)"},
		{hard, hard + `,"title":"a","default":1,"$id":"b","examples":[],"connect.index":1`, "", ""},

		// These two are not sound.
		{fallback, fallback + `,"required":["a"]`, "", ""},
		{`"oneOf":[{"required":["a"]}]`, `"oneOf":[{"required":["a"]},{"required":["b"]}]`, "", "(required)"},
	} {
		before, after := compile(t, "{"+c.old+"}"), compile(t, "{"+c.new+"}")
		if err := after.CheckReads(before, new(schema.Budget)); !isRefusal(err, c.backward) {
			t.Errorf("{%s} reads {%s}: %v; want %q", c.new, c.old, err, c.backward)
		}
		if err := before.CheckReads(after, new(schema.Budget)); !isRefusal(err, c.forward) {
			t.Errorf("{%s} reads {%s}: %v; want %q", c.old, c.new, err, c.forward)
		}
	}
}

// The first branch proves y by assuming x, which then fails. The second branch needs y.
func TestFailedAssumptionProvesNothing(t *testing.T) {
	const (
		p, q        = `"p":{"$ref":"#/definitions/a"}`, `"q":{"$ref":"#/definitions/b"}`
		definitions = `"definitions":{"a":{"properties":{"x":{"allOf":[{"$ref":"#/definitions/b"},%s]}}},` +
			`"b":{"properties":{"y":{"$ref":"#/definitions/a"}}}}`
	)
	reader := fmt.Sprintf(
		`{"anyOf":[{"properties":{%s}},{"properties":{%s}}],`+definitions+`}`,
		p,
		q,
		`{"maxProperties":1}`,
	)
	writer := fmt.Sprintf(`{"properties":{%s,%s},`+definitions+`}`, p, q, `{}`)
	if err := compile(t, reader).CheckReads(compile(t, writer), new(schema.Budget)); !isRefusal(err, "(anyOf)") {
		t.Error(err)
	}
}

func TestOtherTypeIsNotRead(t *testing.T) {
	if err := compile(t, `true`).CheckReads(nil, new(schema.Budget)); !errors.Is(err, schema.ErrOtherType) {
		t.Error(err)
	}
}
