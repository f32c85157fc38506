package avro

import (
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/schema"
)

func TestValidationChecksLogicalTypesButDecodingDoesNot(t *testing.T) {
	for text, payloads := range map[string][2]string{
		`{"type":"string","logicalType":"uuid"}`:                           {"\x483f0c1a52-7d1e-4b8a-9c55-0e6a2b7d4c11", "\x06n/a"},
		`{"type":"bytes","logicalType":"decimal","precision":4,"scale":2}`: {"\x04\x27\x0f", "\x04\x27\x10"},
		`{"type":"int","logicalType":"time-millis"}`:                       {"\x00", "\x01"},
	} {
		s, _ := Compile(
			&schema.Source{Text: `{"type":"record","name":"R","fields":[{"name":"f","type":` + text + `}]}`},
		)
		for i, payload := range payloads {
			if err := s.Validate([]byte(payload), new(schema.Budget)); (err == nil) != (i == 0) {
				t.Errorf("%s, %q: got %v, want success: %t", text, payload, err, i == 0)
			}
			if _, err := s.AppendJSON(nil, []byte(payload), new(schema.Budget)); err != nil {
				t.Errorf("%s, %q: got %v, want no error", text, payload, err)
			}
		}
	}
}

func TestSchemaThatStrictParsersRefuseHasAWarning(t *testing.T) {
	for field, want := range map[string]string{
		`"type":["null","a.R"],"default":null`:                        "",
		`"type":"string","default":null`:                              "default of a.R.f",
		`"type":{"type":"enum","name":"E","symbols":["in-progress"]}`: `"in-progress"`,
	} {
		s, _ := Compile(&schema.Source{Text: `{"type":"record","name":"a.R","fields":[{"name":"f",` + field + `}]}`})
		if got := strings.Join(
			s.(schema.Warner).ListWarnings(),
			"",
		); !strings.Contains(got, want) ||
			(want == "" && got != "") {
			t.Errorf("%s: got %q, want %q", field, got, want)
		}
	}
}
