package avro

import (
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/schema"
)

func TestFormIgnoresOnlyHowASchemaIsWritten(t *testing.T) {
	const text = `{"type":"record","name":"R","namespace":"a","aliases":["Q","b.P"],"doc":"d","fields":[
		{"name":"e","type":{"type":"enum","name":"E","symbols":["X","Y"]}},
		{"name":"u","type":["null","E",{"type":"map","values":"R"}],"default":null},
		{"name":"d","type":"double","default":1.50},
		{"name":"l","type":{"type":"array","items":{"type":"bytes","logicalType":"decimal","precision":4}}}]}`
	describe := func(text string) *schema.Form {
		form, err := Describe(&schema.Source{Text: text})
		if err != nil {
			t.Fatalf("%s: got %v, want no error", text, err)
		}
		return form
	}
	for want, changes := range map[bool][][2]string{
		true: {
			{`"R","namespace":"a"`, `"a.R"`}, {`"name":"E"`, `"name":"E","namespace":"a"`}, {`,"E",`, `,"a.E",`},
			{`,"E",`, `,{"type":"E"},`}, {`"Q","b.P"`, `"b.P","a.Q"`}, {`"double"`, `{"type":"double"}`},
			{`1.50`, `1.5,"order":"ascending","aliases":[]`},
		},
		false: {
			{`"namespace":"a"`, `"namespace":"b"`}, {`"name":"E"`, `"name":"E","doc":""`}, {`"X","Y"`, `"Y","X"`},
			{`"null","E"`, `"E","null"`}, {`,"default":null`, ``}, {`1.50`, `1.6`}, {`"b.P"`, `"P"`},
			{`"precision":4`, `"precision":4,"scale":1`},
			{`"values":"R"`, `"values":"E"`}, {`"name":"d"`, `"name":"x"`},
			{`"double"`, `"float"`}, {`"array"`, `"array","x":1`}, {`"doc":"d"`, `"doc":"e"`},
		},
	} {
		for _, c := range changes {
			if describe(text).Matches(describe(strings.Replace(text, c[0], c[1], 1))) != want {
				t.Errorf("%s in place of %s: want %t", c[1], c[0], want)
			}
		}
	}
}
