package jsonschema

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

const (
	draft4    = `"$schema":"http://json-schema.org/draft-04/schema#",`
	draft2019 = `"$schema":"https://json-schema.org/draft/2019-09/schema",`
	draft2020 = `"$schema":"https://json-schema.org/draft/2020-12/schema",`
)

func compile(t testing.TB, text string, references ...schema.Reference) schema.Schema {
	t.Helper()
	s, err := Compile(&schema.Source{Text: text, References: references})
	if err != nil {
		t.Fatalf("%.500s: got %v, want no error", text, err)
	}
	return s
}

func validate(s schema.Schema, record string) error {
	return s.Validate([]byte(record), new(schema.Budget))
}

// isRefusal reports whether err is nil if want is empty, and otherwise invalid input with that
// text.
func isRefusal(err error, want string) bool {
	if want == "" {
		return err == nil
	}
	return errors.Is(err, storage.ErrInvalid) && strings.Contains(err.Error(), want)
}

var refusals = []struct{ schema, record, want string }{
	{
		`{"properties":{"a":{"items":{"type":"integer"}}}}`,
		`{"a":[1.0,1e2,"secret"]}`,
		"field a[2]: must be integer (type)",
	},
	{`{"required":["a","b","c"]}`, `{"a":1,"c":"secret"}`, "field b: is missing (required)"},
	{`{"additionalProperties":false}`, `{"secret":1}`, "field [*]: is not allowed (additionalProperties)"},
	{`{"patternProperties":{"^s":{"const":1}}}`, `{"secret":2}`, "field [*]: is not an allowed value (const)"},
	{`{"propertyNames":{"maxLength":2}}`, `{"secret":1}`, "(propertyNames)"},
	{`{"enum":[{"a":1,"b":[2]}]}`, `{"b":[20e-1],"\u0061":1}`, ""},
	{`{"uniqueItems":true}`, `["secret",-0,0.0]`, "field [2]: repeats an earlier item (uniqueItems)"},
	{`{"maximum":9007199254740992}`, `9007199254740993`, "(maximum)"},
	{`{"multipleOf":0.01}`, `19.99`, ""},
	{`{"multipleOf":0.03}`, `19.99`, "must be a multiple of 0.03 (multipleOf)"},
	{`{"maxLength":2}`, `"é\ud83d\ude00"`, ""},
	{`{"maxLength":18446744073709551615}`, `"a"`, ""},
	{`{"maxLength":18446744073709551616}`, `"a"`, ""},
	{`{"minLength":18446744073709551617}`, `"secret"`, "(minLength)"},
	{`{` + draft2020 + `"contains":{},"maxContains":1e64,"maxItems":1e400}`, `[1]`, ""},
	{`{` + draft2020 + `"contains":{},"minContains":1e64}`, `[1]`, "ontains)"},
	{`{"patternProperties":{"enum":{"minItems":1e64}}}`, `{"enum":[1]}`, "(minItems)"},
	{`{"maxProperties":1e64,"minProperties":1e64}`, `{"secret":1}`, "(minProperties)"},
	{`{"const":{"maxItems":1e64}}`, `{"maxItems":1e64}`, ""},
	{`{"pattern":"^a|b$"}`, `"secret"`, "must match ^a|b$ (pattern)"},
	{`{"format":"date"}`, `"secret"`, "is not a valid date (format)"},
	{`{"format":"date-time"}`, `"2026-03-04T10:00:00.5"`, ""},
	{`{"format":"date-time"}`, `"2026-03-04T25:00:00"`, "is not a valid date-time (format)"},
	{`{"format":"time"}`, `"10:00:00"`, ""},
	{`{"format":"duration"}`, `"-P1Y35DT1H0.5S"`, ""},
	{`{"format":"duration"}`, `"P1DT"`, "is not a valid duration (format)"},
	{`{"format":"regex"}`, `"(?=a)"`, ""},
	{`{` + draft2020 + `"format":"date"}`, `"secret"`, ""},
	{`{` + draft4 + `"minimum":1,"exclusiveMinimum":true}`, `1`, "(exclusiveMinimum)"},
	{`{"items":[{}],"additionalItems":false,"prefixItems":[false]}`, `[1,2]`, "field [1]: is not allowed"},
	{`{"oneOf":[{"type":"null"},{"required":["a"]}]}`, `{}`, "field a: is missing (required)"},
	{`{"oneOf":[{"minimum":1},{"minimum":2}]}`, `3`, "matches more than one branch (oneOf)"},
	{`{"anyOf":[{"const":1},{"const":2}]}`, `"secret"`, "matches no branch (anyOf)"},
	{
		`{` + draft2020 + `"allOf":[{"properties":{"a":{}}}],"unevaluatedProperties":false}`,
		`{"a":1,"secret":1}`,
		"(unevaluatedProperties)",
	},
	{`true`, `{"secret":1,"secret":2}`, "repeats a name at byte 12"},
	{`true`, `{"a":secret}`, "not valid JSON at byte 5"},
	{`true`, "\"secret\xff\"", "not valid JSON"},
	{`true`, `"secret" 1`, "JSON"},
	{`true`, ``, "JSON"},
}

func TestRefusalNamesFieldAndKeywordButNoValue(t *testing.T) {
	for _, c := range refusals {
		s := compile(t, c.schema)
		out, err := s.AppendPayload([]byte("x"), []byte(c.record), "", new(schema.Budget))
		if !isRefusal(err, c.want) || (err != nil && (strings.Contains(err.Error(), "secret") || string(out) != "x")) {
			t.Errorf("%s with %s: %q, %v; want %q", c.schema, c.record, out, err, c.want)
		}
	}
}

func TestJSONIsCompactAndOtherwiseUnchanged(t *testing.T) {
	s := compile(t, `false`)
	out, err := s.AppendJSON(
		[]byte("x"),
		[]byte(" {\"b\" : [1.50, -0, 1E999999],\n\"a\":\"\\u0061 <\"} "),
		new(schema.Budget),
	)
	if want := `x{"b":[1.50,-0,1E999999],"a":"\u0061 <"}`; err != nil || string(out) != want {
		t.Errorf("got %s, %v; want %v", out, err, want)
	}
	for _, text := range []string{``, `1 2`, `{"secret":1,"secret":1}`, `[secret]`, "\"\xff\""} {
		out, err := s.AppendJSON([]byte("x"), []byte(text), new(schema.Budget))
		if !errors.Is(err, storage.ErrInvalid) || strings.Contains(err.Error(), "secret") || string(out) != "x" {
			t.Errorf("%s: got %s, %v; want ErrInvalid, not the text %q and %q", text, out, err, "secret", "x")
		}
	}
}

func TestReferencesResolveByName(t *testing.T) {
	references := []schema.Reference{
		{Name: "common/id.json", Text: `{"definitions":{"id":{"type":"integer"}}}`},
		{Name: "common/base.json", Text: `{"properties":{"id":{"$ref":"id.json#/definitions/id"}}}`},
		{Name: "customer.json", Text: `{"$id":"https://example.com/c","$ref":"common/base.json"}`},
		{Name: "https://example.com/v1/user.json", Text: `{"$ref":"customer.json"}`},
	}
	for _, text := range []string{
		`{"$ref":"customer.json"}`,
		`{"$ref":"./customer.json#"}`,
		`{"$ref":"https://example.com/v1/user.json"}`,
		`{"$id":"https://example.com/v1/order.json","allOf":[{"$ref":"user.json"},{"$ref":"customer.json"}]}`,
		`{"$id":"urn:example:order","allOf":[{"$ref":"customer.json"}]}`,
	} {
		s := compile(t, text, references...)
		if err := validate(s, `{"id":"a"}`); !isRefusal(err, "field id") || validate(s, `{"id":1}`) != nil {
			t.Errorf("%s: got %v, want only the invalid id refused", text, err)
		}
	}
	data := `{"$ref":"customer.json"}`
	if err := validate(compile(t, `{"const":`+data+`}`, references...), data); err != nil {
		t.Error(err)
	}
}

func TestDynamicReferenceFollowsThePath(t *testing.T) {
	for _, keywords := range [][3]string{
		{draft2020, `"$dynamicAnchor":"n"`, `"$dynamicRef":"#n"`},
		{draft2019, `"$recursiveAnchor":true`, `"$recursiveRef":"#"`},
	} {
		references := []schema.Reference{
			{Name: "tree", Text: `{` + keywords[0] + keywords[1] + `,"items":{` + keywords[2] + `}}`},
			{Name: "thin", Text: `{` + keywords[0] + keywords[1] + `,"$ref":"tree","maxItems":1}`},
		}
		text := `{` + keywords[0] + `"properties":{"a":{"$ref":"tree"},"b":{"$ref":"thin"}}}`
		s := compile(t, text, references...)
		if err := validate(s, `{"a":[[1,2]],"b":[[1,2]]}`); !isRefusal(err, "field b[0]: must have at most 1") {
			t.Error(err)
		}
		if err := s.CheckReads(compile(t, text, references...), new(schema.Budget)); err != nil {
			t.Error(err)
		}
		references[1].Text = strings.Replace(references[1].Text, ":1", ":2", 1)
		if err := s.CheckReads(compile(t, text, references...), new(schema.Budget)); !isRefusal(err, "$dynamicRef") {
			t.Error(err)
		}
	}
}

func TestInvalidSchemaIsRefusedWithItsReason(t *testing.T) {
	file := filepath.Join(t.TempDir(), "valid.json")
	if err := os.WriteFile(file, []byte(`{}`), 0o600); err != nil {
		t.Fatal(err)
	}
	for text, want := range map[string]string{
		`{"$ref":"file://` + file + `"}`:                     "never fetched",
		`{"$schema":"file://` + file + `"}`:                  "never fetched",
		`{"$ref":"missing.json"}`:                            "missing.json is neither",
		`{"$ref":"http://json-schema.org/draft-07/schema#"}`: "is not supported",
		`{"$ref":"#/definitions/missing"}`:                   "#/definitions/missing",
		`{"anyOf":[{"$ref":"#"}]}`:                           "refers to itself",
		`{"properties":{"a":{"minLength":-1}}}`:              "/properties/a/minLength",
		`{"type":`:                                           "not JSON",
	} {
		if _, err := Compile(&schema.Source{Text: text}); !isRefusal(err, want) {
			t.Errorf("%s: %v; want %q", text, err, want)
		}
	}
}

const orderSchema = `{"type":"object","required":["id","customer","items"],"additionalProperties":false,"properties":{
"id":{"type":"integer","minimum":1},"created":{"type":"string","format":"date-time"},"note":{"type":["string","null"]},
"status":{"enum":["new","paid","sent"]},"customer":{"type":"object","properties":{"name":{"type":"string"}}},
"items":{"type":"array","items":{"$ref":"#/definitions/item"}}},"definitions":{"item":{"type":"object",
"required":["sku","price"],"properties":{"sku":{"type":"string","pattern":"^[A-Z]+-[0-9]+$"},
"title":{"type":"string","maxLength":100},"quantity":{"type":"integer"},"price":{"type":"number","minimum":0}}}}}`

var order = `{"id":1234567,"created":"2026-01-02T03:04:05Z","note":null,"status":"paid","customer":{"name":"Ada"},` +
	`"items":[` + repeated(10, `{"sku":"ABC-100%d","title":"A reasonably long name of a thing","quantity":2,"price":19.99}`) + `]}`

// repeated joins n copies of a text, in which %d is the number of the copy.
func repeated(n int, text string) string {
	all := make([]string, n)
	for i := range all {
		all[i] = strings.ReplaceAll(text, "%d", fmt.Sprint(i))
	}
	return strings.Join(all, ",")
}

func TestSchemaIsUsedConcurrently(t *testing.T) {
	s := compile(t, orderSchema)
	var group sync.WaitGroup
	for range 4 {
		group.Go(func() {
			if err := errors.Join(validate(s, order), s.CheckReads(s, new(schema.Budget))); err != nil {
				t.Error(err)
			}
		})
	}
	group.Wait()
}

func checkError(t *testing.T, err error) {
	if _, limit := errors.AsType[*storage.LimitError](
		err,
	); err != nil && !limit &&
		!errors.Is(err, storage.ErrInvalid) {
		t.Fatalf("an error of another kind: %v", err)
	}
}

func FuzzCompile(f *testing.F) {
	for _, c := range refusals {
		f.Add(c.schema, c.record)
	}
	f.Add(orderSchema, order)
	f.Fuzz(func(t *testing.T, text, record string) {
		s, err := Compile(&schema.Source{Text: text})
		checkError(t, err)
		if err != nil {
			return
		}
		checkError(t, validate(s, record))
		if err := s.CheckReads(compile(t, text), new(schema.Budget)); err != nil {
			t.Fatalf("it cannot read itself: %v", err)
		}
	})
}

func FuzzRoundTrip(f *testing.F) {
	for _, c := range refusals {
		f.Add([]byte(c.record))
	}
	s := compile(f, `{"uniqueItems":true,"minimum":-1e400,"items":{"$ref":"#"},"additionalProperties":{"$ref":"#"}}`)
	f.Fuzz(func(t *testing.T, payload []byte) {
		text, err := s.AppendJSON(nil, payload, new(schema.Budget))
		invalid := s.Validate(payload, new(schema.Budget))
		checkError(t, err)
		checkError(t, invalid)
		again, refused := s.AppendPayload(nil, text, "", new(schema.Budget))
		if (invalid == nil) != (refused == nil) || (invalid == nil && !bytes.Equal(again, text)) {
			t.Fatalf("%q (%v) became %q (%v), and then %q (%v)", payload, invalid, text, err, again, refused)
		}
	})
}

func BenchmarkOrder(b *testing.B) {
	s, payload, out := compile(b, orderSchema), []byte(order), []byte(nil)
	for name, run := range map[string]func(*schema.Budget) error{
		"Validate": func(budget *schema.Budget) error { return s.Validate(payload, budget) },
		"AppendJSON": func(budget *schema.Budget) (err error) {
			out, err = s.AppendJSON(out[:0], payload, budget)
			return err
		},
	} {
		b.Run(name, func(b *testing.B) {
			b.SetBytes(int64(len(payload)))
			b.ReportAllocs()
			var budget schema.Budget
			for b.Loop() {
				if budget = (schema.Budget{}); run(&budget) != nil {
					b.Fatal("refused")
				}
			}
			b.ReportMetric(float64(budget.Steps()), "steps/op")
		})
	}
}

func TestPatternTakesJavaScriptsUnicodeEscapes(t *testing.T) {
	p, err := compilePattern(`^[\u0061-\u00e9]\\u0061$`, new(schema.Budget))
	if err != nil || !p.MatchString(`é\u0061`) || p.MatchString(`A\u0061`) {
		t.Errorf("got %v, %v", p, err)
	}
}

func TestUnsupportedPatternDecodesButNeverValidates(t *testing.T) {
	for text, record := range map[string]string{
		`{"pattern":"^(?!a)"}`: `"b"`, `{"not":{"pattern":"(a)\\1"}}`: `"b"`, `{"patternProperties":{"(?<=a)b":{}}}`: `{"b":1}`,
	} {
		s, err := Compile(&schema.Source{Text: text})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := s.AppendJSON(nil, []byte(record), new(schema.Budget)); err != nil {
			t.Error(text, err)
		}
		if err := s.Validate([]byte(record), new(schema.Budget)); err == nil || !strings.Contains(err.Error(), "RE2") {
			t.Error(text, err)
		}
	}
}
