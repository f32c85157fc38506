package jsonschema

import (
	"encoding/json"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	library "github.com/santhosh-tekuri/jsonschema/v6"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/testutil/testseed"
)

// generator draws from so few names and scalars that schemas and values often meet.
type generator struct {
	*rand.Rand
	draft string
	omit  []string // keywords
}

func newGenerator(seed uint64, omit ...string) generator {
	g := generator{Rand: rand.New(rand.NewPCG(seed, 0)), omit: omit}
	g.draft = pick(g, "", draft2019, draft2020)
	return g
}

func pick[T any](g generator, choices ...T) T { return choices[g.IntN(len(choices))] }

func (g generator) drawName() string { return pick(g, "a", "b", "ab") }

func (g generator) drawNumber() json.Number {
	return pick[json.Number](g, "-1", "0", "0.5", "1", "1.0", "15e-1", "2", "3", "1e1")
}

func (g generator) drawValue(depth int) any {
	switch kind := g.IntN(5); {
	case kind == 0 && depth > 0:
		array := []any{}
		for range g.IntN(4) {
			array = append(array, g.drawValue(depth-1))
		}
		return array
	case kind <= 2 && depth > 0:
		object := map[string]any{}
		for range g.IntN(4) {
			object[pick(g, g.drawName(), g.drawName(), "c", "ca", "cb")] = g.drawValue(depth - 1)
		}
		return object
	}
	return pick[any](
		g,
		nil,
		true,
		false,
		"",
		g.drawName(),
		g.drawName(),
		g.drawNumber(),
		g.drawNumber(),
		g.drawNumber(),
	)
}

var keywords = strings.Fields(`type type enum const minimum maximum exclusiveMinimum exclusiveMaximum multipleOf
	minLength maxLength pattern minItems maxItems uniqueItems items items prefixItems additionalItems contains
	minContains maxContains unevaluatedItems minProperties maxProperties required properties properties properties
	patternProperties additionalProperties additionalProperties propertyNames dependencies dependentSchemas
	dependentRequired unevaluatedProperties unevaluatedProperties allOf anyOf oneOf not if then else`)

func (g generator) drawSchema(depth int) any {
	switch n := g.IntN(12); {
	case n < 2:
		return n == 0
	case n == 2:
		return map[string]any{"$ref": pick(g, "#", "#/definitions/d")}
	}
	object := map[string]any{}
	for range 1 + g.IntN(1+2*max(depth, 0)) {
		g.setKeyword(object, pick(g, keywords...), depth)
	}
	return object
}

func (g generator) setKeyword(object map[string]any, keyword string, depth int) {
	if slices.Contains(g.omit, keyword) || depth < 0 {
		return
	}
	child := func() any { return g.drawSchema(depth - 1) }
	var v any
	switch keyword {
	case "type":
		v = pick[any](
			g,
			"integer",
			"number",
			"string",
			"array",
			"object",
			[]any{"null", "boolean"},
			[]any{"null", "object"},
		)
	case "enum":
		v = []any{g.drawValue(1), "ba"}
	case "const":
		v = g.drawValue(0)
	case "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum":
		v = g.drawNumber()
	case "multipleOf":
		v = pick(g, 0.5, 1, 1.5, 2)
	case "minLength",
		"maxLength",
		"minItems",
		"maxItems",
		"minContains",
		"maxContains",
		"minProperties",
		"maxProperties":
		v = g.IntN(3)
	case "pattern":
		v = pick(g, "^a", "b$")
	case "uniqueItems":
		v = true
	case "required":
		v = []any{g.drawName()}
	case "dependencies", "dependentRequired":
		v = map[string]any{g.drawName(): []any{g.drawName()}}
	case "properties", "dependentSchemas":
		v = map[string]any{g.drawName(): child(), g.drawName(): child()}
	case "patternProperties":
		v = map[string]any{pick(g, "^a", "b$", "^c"): child()}
	case "prefixItems", "allOf", "anyOf", "oneOf":
		v = []any{child(), child()}
		if keyword == "prefixItems" && g.draft != draft2020 {
			keyword = "items"
		}
	case "then", "else":
		g.setKeyword(object, "if", depth)
		v = child()
	default:
		v = child()
	}
	object[keyword] = v
}

// change redraws, adds or removes a keyword of some subschemas.
func (g generator) change(v any, isSchema bool) {
	switch v := v.(type) {
	case []any:
		for _, element := range v {
			g.change(element, true)
		}
	case map[string]any:
		if v["$ref"] != nil {
			return
		}
		for _, key := range slices.Sorted(maps.Keys(v)) {
			switch n := g.IntN(16); {
			case n == 0 && key != "definitions" && key != "d":
				delete(v, key)
			case n == 1 && isSchema && key != "definitions":
				g.setKeyword(v, pick(g, key, key, pick(g, keywords...)), 1)
			case key != "enum":
				g.change(v[key], !slices.Contains(keywordsWithNames, key))
			}
		}
	}
}

var keywordsWithNames = strings.Fields(`definitions properties patternProperties dependencies dependentRequired
	dependentSchemas`)

func (g generator) drawRoot() map[string]any {
	root := map[string]any{"definitions": map[string]any{"d": g.drawSchema(1)}}
	for range 1 + g.IntN(4) {
		g.setKeyword(root, pick(g, keywords...), 2)
	}
	return root
}

func (g generator) format(root map[string]any) string { return "{" + g.draft + marshal(root)[1:] }

func marshal(v any) string {
	text, _ := json.Marshal(v)
	return string(text)
}

// compileDrawn returns nil for a schema that applies itself to the same value.
func compileDrawn(t *testing.T, text string) schema.Schema {
	s, err := Compile(&schema.Source{Text: text})
	if err != nil && !isRefusal(err, "refers to itself") {
		t.Fatalf("%s: got %v, want success, or a refusal of the cycle", text, err)
	}
	return s
}

func checkAgainstLibrary(t *testing.T, seed uint64) {
	g := newGenerator(seed)
	text := g.format(g.drawRoot())
	s := compileDrawn(t, text)
	if s == nil {
		return
	}
	c := library.NewCompiler()
	c.DefaultDraft(library.Draft7)
	c.UseLoader(library.SchemeURLLoader{})
	document, _ := library.UnmarshalJSON(strings.NewReader(text))
	c.AddResource(rootURL, document)
	oracle := c.MustCompile(rootURL)
	for range 50 {
		v := g.drawValue(3)
		if got, want := validate(s, marshal(v)), oracle.Validate(v); (got == nil) != (want == nil) {
			t.Fatalf("seed %d: %s with %s: %v; the library says %v", seed, text, marshal(v), got, want)
		}
	}
}

// checkSoundness draws no defaults. It draws oneOf only where reading it as anyOf widens a schema.
func checkSoundness(t *testing.T, seed uint64) (proved bool) {
	g := newGenerator(seed, [][]string{{"oneOf"}, {"not", "if", "maxContains"}}[seed%2]...)
	root := g.drawRoot()
	texts := [2]string{g.format(root)}
	for range 20 {
		g.change(root, true)
		if g.format(root) != texts[0] {
			break
		}
	}
	texts[1] = g.format(root)
	schemas := [2]schema.Schema{compileDrawn(t, texts[0]), compileDrawn(t, texts[1])}
	for i, reader := range schemas {
		writer := schemas[1-i]
		if reader == nil || writer == nil || reader.CheckReads(writer, new(schema.Budget)) != nil {
			continue
		}
		proved = true
		lenient := compile(t, texts[i])
		relaxUnions(lenient.(*compiled).root, map[*node]bool{})
		for range 100 {
			record := marshal(g.drawValue(3))
			if err := validate(lenient, record); err != nil && validate(writer, record) == nil {
				t.Fatalf("seed %d: %s reads %s, but not %s: %v", seed, texts[i], texts[1-i], record, err)
			}
		}
	}
	return proved
}

func relaxUnions(n *node, visited map[*node]bool) {
	if n != nil && !visited[n] {
		visited[n], n.union = true, "anyOf"
		for _, child := range n.listChildren() {
			relaxUnions(child, visited)
		}
	}
}

func TestValidationAgreesWithTheLibrary(t *testing.T) {
	for seed := range uint64(500) {
		checkAgainstLibrary(t, seed)
	}
}

func TestReaderAcceptsEveryValueOfAWriterThatItReads(t *testing.T) {
	proved := 0
	for seed := range uint64(500) {
		if checkSoundness(t, seed) {
			proved++
		}
	}
	if proved < 250 {
		t.Errorf("only %d pairs were compatible", proved)
	}
}

func TestEncodingADecodedRecordGivesTheSameValue(t *testing.T) {
	checked := 0
	for round := range 200 {
		g := newGenerator(testseed.For(t, round))
		s := compileDrawn(t, g.format(g.drawRoot()))
		for i := 0; s != nil && i < 50; i++ {
			value := pick[any](g, g.drawValue(3), g.drawValue(3), json.Number("9007199254740993.10"), "<é\u2028")
			payload, _ := json.MarshalIndent(value, "", " ")
			if s.Validate(payload, new(schema.Budget)) != nil {
				continue
			}
			text, _ := s.AppendJSON(nil, payload, new(schema.Budget))
			if again, err := s.AppendPayload(nil, text, "", new(schema.Budget)); string(again) != marshal(value) {
				t.Fatalf("%s became %s, and then %s, %v", payload, text, again, err)
			}
			checked++
		}
	}
	if checked < 1000 {
		t.Errorf("only %d records were valid", checked)
	}
}

func FuzzAgainstLibrary(f *testing.F) {
	f.Add(uint64(0))
	f.Fuzz(checkAgainstLibrary)
}

func FuzzSoundness(f *testing.F) {
	f.Add(uint64(0))
	f.Fuzz(func(t *testing.T, seed uint64) { checkSoundness(t, seed) })
}
