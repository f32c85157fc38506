package avro

import (
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/schema"
)

func TestIncompatibilityNamesTheField(t *testing.T) {
	id := typed("id", `"int"`)
	list := func(of string) string { return record("L", typed("next", `["null","L"]`), typed("v", of)) }
	// x.A fails only after B was assumed to fit.
	tangled := func(of string) string {
		return record("x.A", typed("b", record("x.B", typed("a", `["null","x.A"]`))), typed("v", of))
	}
	for _, c := range []struct{ reader, writer, want string }{
		{`"double"`, `"int"`, ""},
		{`"int"`, `"long"`, "long cannot be read as int"},
		{`"string"`, `"bytes"`, ""},
		{`["null","long"]`, `"int"`, ""},
		{`"int"`, `["null","int"]`, "null cannot be read as int"},
		{`["null","int"]`, `["string","int"]`, "no branch for string"},
		{record("R"), record("other.R", id), ""},
		{record("R", id), record("R"), "field id: the writer lacks it"},
		{record("R", optional("id", `"int"`, `0`)), record("R"), ""},
		{record("R", `{"name":"n","aliases":["id"],"type":"long"}`), record("R", id), ""},
		{record("R", optional("id", `"int"`, `null`)), record("R"), "field id: its default is not valid"},
		{record("R", `{"name":"n","aliases":["id"],"type":"int"}`), record("R", id, typed("n", `"int"`)), "both n and id"},
		{record("S"), record("R"), "R cannot be read as S"},
		{`{"type":"record","name":"a.S","aliases":["R"],"fields":[]}`, record("a.R"), ""},
		{`{"type":"enum","name":"Color","symbols":["RED"]}`, color, "the symbol GRÜN"},
		{`{"type":"enum","name":"Color","symbols":["RED"],"default":"RED"}`, color, ""},
		{`{"type":"fixed","name":"F","size":1}`, `{"type":"fixed","name":"F","size":2}`, "2 fixed bytes"},
		{strings.Replace(price, `"precision":6`, `"precision":8`, 1), price, ""},
		{strings.Replace(price, `"scale":2`, `"scale":3`, 1), price, "the scale of the decimal"},
		{annotated("long", "timestamp-micros"), annotated("long", "timestamp-millis"), "the unit of the time"},
		{list(`"long"`), list(`"int"`), ""},
		{`["null",` + arrayOf(list(`"int"`)) + `]`, arrayOf(list(`"long"`)), "field [*].v: long cannot be read as int"},
		{
			record("R", typed("first", `[`+tangled(`"int"`)+`,`+record("y.A")+`]`), typed("second", `"x.B"`)),
			record("R", typed("first", tangled(`"long"`)), typed("second", `"x.B"`)),
			"field second.a.v: long cannot be read as int",
		},
	} {
		err := compile(t, c.reader).CheckReads(compile(t, c.writer), new(schema.Budget))
		if (err == nil) != (c.want == "") || (err != nil && !strings.Contains(err.Error(), c.want)) {
			t.Errorf("%s reads %s: got %v, want %q", c.reader, c.writer, err, c.want)
		}
	}
}
