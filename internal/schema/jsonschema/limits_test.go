package jsonschema

import (
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/testutil/testrace"
	"github.com/malachilog/malachi/storage"
)

func nested(levels int, before, inner, after string) string {
	return strings.Repeat(before, levels) + inner + strings.Repeat(after, levels)
}

// chain returns a schema with definitions in which NEXT refers to the following one.
func chain(levels int, link, last string) string {
	text := `{"$ref":"#/definitions/d0","definitions":{`
	for i := range levels {
		next := fmt.Sprintf(`{"$ref":"#/definitions/d%d"}`, i+1)
		text += fmt.Sprintf(`"d%d":%s,`, i, strings.ReplaceAll(link, "NEXT", next))
	}
	return text + fmt.Sprintf(`"d%d":%s}}`, levels, last)
}

// expectLimit checks the name of the limit that run exceeds, if any, and what it allocates.
func expectLimit(t *testing.T, name, want string, run func() error) {
	t.Helper()
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	err := run()
	runtime.ReadMemStats(&after)
	allocated, got := (after.TotalAlloc-before.TotalAlloc)>>20, ""
	t.Logf("%s: %d MiB", name, allocated)
	if limit, ok := errors.AsType[*storage.LimitError](err); ok {
		got = limit.Name
	}
	// The race detector makes sync.Pool drop items, so regexp allocates its matchers again.
	if got != want || (want == "" && err != nil) || (allocated > 100 && !testrace.Enabled) {
		t.Errorf("%s: %.200v, after allocating %d MiB", name, err, allocated)
	}
}

// INV-Y6.
func TestCostlyRecordIsRefusedCheaply(t *testing.T) {
	inv.Covers(t, "INV-Y6")
	const steps, twice = "decode_steps", `"allOf":[{"items":{"$ref":"#"}},{"items":{"$ref":"#"}}]`
	deep, numbers := nested(22, "[", "", "]"), "["+repeated(20_000, "%d")+"]"
	members, long := "{"+repeated(20_000, `"%d":1`)+"}", `"`+strings.Repeat("a", 1<<20)+`"`
	often := func(text string) string { return `{` + draft2020 + `"allOf":[` + repeated(200, text) + `]}` }
	for name, c := range map[string]struct{ schema, record, limit string }{
		"recursive allOf":     {`{` + twice + `}`, deep, steps},
		"recursive failure":   {`{"type":"array",` + strings.Replace(twice, "all", "any", 1) + `}`, nested(22, "[", "1", "]"), steps},
		"dynamic references":  {`{` + draft2020 + `"items":{"$id":"a","$dynamicAnchor":"n","allOf":[` + repeated(2, `{"items":{"$dynamicRef":"#n"}}`) + `]}}`, deep, steps},
		"large exponent":      {`{"items":{"type":"integer"}}`, "[" + repeated(20, "1e999999") + "]", "json_exponent"},
		"exponent overflows":  {`true`, "1e-99999999999999999999", "json_exponent"},
		"long number":         {`true`, strings.Repeat("1", 401), "json_number_bytes"},
		"long divisions":      {`{"items":{"multipleOf":7e-400}}`, "[" + repeated(20_000, "7e400") + "]", steps},
		"unique items":        {often(`{"uniqueItems":true}`), numbers, steps},
		"unique long items":   {often(`{"uniqueItems":true}`), "[" + long + "]", steps},
		"enum of objects":     {often(`{"not":{"const":{}}}`), members, steps},
		"large enum":          {`{"items":{"enum":[` + repeated(20_000, `"%d"`) + `]}}`, "[" + repeated(20_000, `"%d"`) + "]", ""},
		"large pattern":       {`{"pattern":"[ab]{1000}c"}`, long, steps},
		"many patterns":       {`{"patternProperties":{` + repeated(200, `"x%d":{}`) + `}}`, members, steps},
		"lengths":             {often(`{"minLength":1}`), long, steps},
		"formats":             {`{"allOf":[` + repeated(200, `{"format":"json-pointer"}`) + `]}`, `"` + strings.Repeat("/", 100_000) + `"`, steps},
		"required":            {often(`{"not":{"required":["a"]}}`), members, steps},
		"unevaluated items":   {often(`{"unevaluatedItems":true}`), numbers, steps},
		"unevaluated members": {often(`{"anyOf":[{},{}],"unevaluatedProperties":true}`), members, steps},
		"long chain":          {chain(1000, "NEXT", "true"), `1`, "applied_schemas"},
		"deepest record":      {`{"items":{"anyOf":[{"$ref":"#"}]}}`, nested(100, "[", "", "]"), ""},
		"deep record":         {`true`, nested(101, "[", "", "]"), "decode_depth"},
		"many values":         {`true`, "[" + strings.Repeat("0,", 1_000_000) + "0]", steps},
		"large record":        {`true`, strings.Repeat(" ", 8<<20) + "0", "decoded_bytes"},
	} {
		s := compile(t, c.schema)
		expectLimit(t, name, c.limit, func() error { return validate(s, c.record) })
	}
}

// INV-Y6.
func TestCostlySchemaIsRefusedCheaply(t *testing.T) {
	inv.Covers(t, "INV-Y6")
	const steps = "decode_steps"
	long, many := strings.Repeat("n", 100_000), `{"allOf":[`+repeated(3000, `{}`)+`]}`
	var inner, spellings []string
	for i := range 90 {
		inner = append(inner, `{"$ref":"#/x`+strings.Repeat("/not", 90-i)+`"}`)
		spellings = append(spellings, `{"$ref":"#/anyOf/`+strings.Repeat("0", i+1)+`"}`)
	}
	for name, c := range map[string]struct{ schema, limit string }{
		"large but plain":   {`{` + draft2020 + `"properties":{` + repeated(4000, `"property%d":{"type":"string","title":"a"}`) + `}}`, ""},
		"many definitions":  {`{"properties":{` + repeated(500, `"p%d":{"$ref":"#/$defs/d%d"}`) + `},"$defs":{` + repeated(500, `"d%d":{"properties":{"a":{},"b":{}}}`) + `}}`, ""},
		"deep":              {nested(101, `{"not":`, `true`, `}`), "schema_depth"},
		"many subschemas":   {`{"allOf":[` + repeated(80_000, `{}`) + `]}`, steps},
		"many errors":       {`{` + draft2020 + `"allOf":[` + repeated(100_000, `1`) + `]}`, steps},
		"long paths":        {`{"properties":{"` + long + `":` + many + `}}`, steps},
		"long ID":           {`{"$id":"` + long + `","allOf":[` + repeated(3000, `{"$ref":"#"}`) + `]}`, steps},
		"many IDs":          {`{"allOf":[` + repeated(5000, `{"$id":"%d"}`) + `]}`, steps},
		"unindexed targets": {`{"allOf":[` + repeated(3000, `{"$ref":"#/x/%d"}`) + `],"x":[` + repeated(3000, `{}`) + `]}`, steps},
		"nested targets":    {`{"allOf":[` + strings.Join(inner, ",") + `],"x":` + nested(90, `{"not":`, `{"allOf":[`+repeated(300, `{}`)+`]}`, `}`) + `}`, steps},
		"respelled targets": {`{"allOf":[` + strings.Join(spellings, ",") + `],"anyOf":[` + many + `]}`, steps},
		"set of arrays":     {`{` + draft4 + `"enum":[` + repeated(3000, `[%d]`) + `]}`, steps},
		"large exponent":    {`{"minimum":1e999999}`, "json_exponent"},
		"long pattern":      {`{"pattern":"` + long + `"}`, "pattern_bytes"},
		"large pattern":     {`{"pattern":"` + strings.Repeat(`a{1000}`, 500) + `"}`, "pattern_size"},
		"many patterns":     {`{"allOf":[` + repeated(1000, `{"pattern":"%d(?:abcdefg){1000}"}`) + `]}`, steps},
		"Unicode classes":   {`{"allOf":[` + repeated(50, `{"pattern":"%d`+strings.Repeat(`[\\pL\\pN]`, 300)+`"}`) + `]}`, steps},
		"folded ranges":     {`{"pattern":"(?i)` + strings.Repeat(`[B-\\x{1e942}]`, 200) + `"}`, steps},
		"optional classes":  {`{"pattern":"^(?:\\pL?\\pN?){200}$"}`, ""},
		"many unevaluated":  {`{` + draft2020 + `"properties":{` + repeated(1500, `"%d":{"$ref":"#","unevaluatedProperties":false}`) + `}}`, steps},
	} {
		expectLimit(t, name, c.limit, func() error {
			_, err := Compile(&schema.Source{Text: c.schema})
			return err
		})
	}
}

// INV-Y6.
func TestCostlyComparisonIsRefusedCheaply(t *testing.T) {
	inv.Covers(t, "INV-Y6")
	const steps, both = "decode_steps", `{"properties":{"a":NEXT,"b":NEXT}}`
	union := func(n int, branch string) string { return `{"anyOf":[` + repeated(n, branch) + `]}` }
	for name, c := range map[string]struct{ reader, writer, limit string }{
		"shared properties": {chain(40, both, `{"minimum":1}`), chain(40, both, `{"minimum":2}`), ""},
		"parts that double": {chain(22, `{"allOf":[NEXT,NEXT]}`, `{"minimum":1}`), `{"minimum":2}`, steps},
		"cases that double": {`{"minimum":1}`, `{"allOf":[` + repeated(22, union(2, `{}`)) + `,` + union(2, `{"minimum":2}`) + `]}`, steps},
		"large unions":      {union(1500, `{"required":["%d"]}`), union(1500, `{"required":["%d","a"]}`), steps},
		"long chain":        {chain(1000, `{"items":NEXT}`, `{"minimum":1}`), chain(1000, `{"items":NEXT}`, `{"minimum":2}`), "applied_schemas"},
		"many patterns":     {`{"patternProperties":{` + repeated(1500, `"a%d":{}`) + `}}`, `{"patternProperties":{` + repeated(1500, `"b%d":{}`) + `}}`, steps},
	} {
		reader, writer := compile(t, c.reader), compile(t, c.writer)
		expectLimit(t, name, c.limit, func() error { return reader.CheckReads(writer, new(schema.Budget)) })
	}
}
