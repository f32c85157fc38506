package schemas

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/formats"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/storage/batch"
)

func findTool(t *testing.T, name string) string {
	t.Helper()
	if testing.Short() {
		t.Skip("it runs another program")
	}
	path := "../../.tools/" + name
	if _, err := os.Stat(path); err != nil && os.Getenv("CI") != "true" {
		t.Skipf("%s is missing: run make schema-programs", path)
	}
	return path
}

// run returns the lines of JSON that a program prints.
func run[T any](t *testing.T, input, program string, args ...string) (lines []T) {
	t.Helper()
	testhost.DependOn(t, "testdata")
	var log bytes.Buffer
	cmd := exec.CommandContext(t.Context(), program, args...)
	cmd.Stdin, cmd.Stderr = strings.NewReader(input), &log
	out, err := cmd.Output()
	for line := range bytes.Lines(out) {
		lines = append(lines, *new(T))
		if err == nil {
			err = json.Unmarshal(line, &lines[len(lines)-1])
		}
	}
	if err != nil {
		t.Fatalf("got %v, want no error\n%s", err, &log)
	}
	return lines
}

func compile(t *testing.T, source schema.Source) schema.Schema {
	t.Helper()
	s, err := formats.Compile(&source)
	if err != nil {
		t.Fatalf("%.1000s: got %v, want no error", source.Text, err)
	}
	return s
}

func decode(t *testing.T, s schema.Schema, payload []byte) []byte {
	t.Helper()
	if err := s.Validate(payload, new(schema.Budget)); err != nil {
		t.Fatalf("%q: got %v, want no error", payload, err)
	}
	text, err := s.AppendJSON(nil, payload, new(schema.Budget))
	if err != nil || !json.Valid(text) {
		t.Fatalf("%q: got %s, %v; want valid JSON", payload, text, err)
	}
	return text
}

func TestRecordsOfConfluentsPythonSerializersAreDecodedAndEncoded(t *testing.T) {
	cases := map[string]struct{ message, json string }{
		"avro":   {"", `{"id":4711,"note":"für Anna","at":"2026-01-31T12:00:00Z","sum":-12.50}`},
		"json":   {"", `{"id":4711}`},
		"first":  {"", `{"name":"orders","methods":[{"request_streaming":true}]}`},
		"second": {"Field", `{"kind":"TYPE_BOOL","type_url":"x"}`},
		"nested": {"DescriptorProto.ReservedRange", `{"start":1,"end":2}`},
	}
	records := run[struct {
		Name    string
		Source  schema.Source
		Data    []byte
		Headers []batch.RecordHeader
	}](t, "", findTool(t, "schema-python")+"/bin/python", "testdata/serialize.py")
	if len(records) != 2*len(cases) {
		t.Fatalf("got %d records", len(records))
	}
	for _, r := range records {
		name, inHeader := strings.CutSuffix(r.Name, "-header")
		s, want := compile(t, r.Source), cases[name]
		frame, ok := schema.ParseFrame(r.Data, r.Headers, schema.ValueHeader)
		if got := decode(t, s, frame.Payload); !ok || inHeader != (frame.ID == 0) || string(got) != want.json {
			t.Errorf("%s: decoded %s with %+v", r.Name, got, frame.Name)
		}
		payload, err := s.AppendPayload(nil, []byte(want.json), want.message, new(schema.Budget))
		if err != nil || (r.Source.Type != schema.JSON && !bytes.Equal(payload, frame.Payload)) { // Python adds spaces
			t.Errorf("%s: encoded %q, %v; want %q", r.Name, payload, err, frame.Payload)
		}
	}
}

// generator makes Avro schemas. Two with the same shape and different noise are similar.
type generator struct {
	shape, noise *rand.Rand
	names        int
	defined      []string
}

func (g *generator) choose(n int) int {
	if choice := g.shape.IntN(n); g.noise.IntN(12) > 0 {
		return choice
	}
	return g.noise.IntN(n)
}

func (g *generator) pick(from ...string) string { return from[g.choose(len(from))] }

// name returns the attributes that name a new type, and its full name.
func (g *generator) name() (attributes, full string) {
	g.names++
	full = fmt.Sprint(g.pick("a.", "b."), g.pick("T", "T", "U"), g.names)
	return fmt.Sprintf(`"name":%q,"aliases":["%s%d"]`, full, g.pick("T", "b.U", "V"), g.names), full
}

// makeType returns a schema, what a union may have only once, and a valid default or "".
func (g *generator) makeType(depth int, inUnion bool) (text, kind, fallback string) {
	switch choice := g.choose(14); {
	case choice == 0:
		name, full := g.name()
		return fmt.Sprintf(`{"type":"fixed",%s,"size":%s}`, name, g.pick("1", "2")), full, ""
	case choice == 1:
		name, full := g.name()
		return fmt.Sprintf(`{"type":"enum",%s,"symbols":["A"%s]%s}`,
			name, g.pick(``, `,"B"`, `,"C","B"`), g.pick(``, `,"default":"A"`)), full, `"A"`
	case choice == 2 && len(g.defined) > 0:
		full := g.pick(g.defined...)
		return `"` + full + `"`, full, ""
	case depth >= 3:
	case choice == 3:
		items, _, _ := g.makeType(depth+1, false)
		return `{"type":"array","items":` + items + `}`, "array", `[]`
	case choice == 4:
		values, _, _ := g.makeType(depth+1, false)
		return `{"type":"map","values":` + values + `}`, "map", `{}`
	case choice <= 6 && !inUnion:
		return g.makeUnion(depth)
	case choice <= 8:
		return g.makeRecord(depth)
	}
	kind = g.pick("null", "boolean", "int", "long", "float", "double", "string", "bytes")
	return `"` + kind + `"`, kind, map[string]string{"null": `null`, "int": `1`, "double": `0.5`, "bytes": `"\u00ff"`}[kind]
}

func (g *generator) makeUnion(depth int) (text, kind, fallback string) {
	var branches []string
	seen := map[string]bool{}
	for i := range 1 + g.choose(3) {
		branch, kind, value := g.makeType(depth+1, true)
		if i == 0 {
			fallback = value
		}
		if seen[kind] && strings.Contains(branch, `"name"`) { // later types can refer to its definitions
			return `[` + strings.Join(branches, ",") + `,{"type":"record","name":"W` + fmt.Sprint(g.shape.Uint64()) +
				`","fields":[{"name":"w","type":` + branch + `}]}]`, "", fallback
		}
		if !seen[kind] {
			branches, seen[kind] = append(branches, branch), true
		}
	}
	return `[` + strings.Join(branches, ",") + `]`, "", fallback
}

func (g *generator) makeRecord(depth int) (text, kind, fallback string) {
	name, full := g.name()
	var fields []string
	for i := range g.choose(4) {
		of, _, value := g.makeType(depth+1, false)
		if g.choose(2) == 0 && value != "" {
			of += `,"default":` + value
		}
		names := strings.Fields(g.pick("f x", "f g", "g f", "g x"))
		fields = append(fields, fmt.Sprintf(`{"name":"%s%d","aliases":["%s%d"],"type":%s}`,
			names[0], i, names[1], i, of))
	}
	if g.choose(4) == 0 {
		fields = append(fields, fmt.Sprintf(`{"name":"next","type":["null",%q],"default":null}`, full))
	}
	g.defined = append(g.defined, full)
	return fmt.Sprintf(`{"type":"record",%s,"fields":[%s]}`, name, strings.Join(fields, ",")), full, ""
}

func makeSchema(shape, noise uint64) string {
	g := generator{shape: rand.New(rand.NewPCG(shape, 0)), noise: rand.New(rand.NewPCG(shape, noise))}
	text, _, _ := g.makeRecord(0)
	return text
}

func TestAvroAgreesWithItsJavaLibrary(t *testing.T) {
	const pairs = 3000
	jars := findTool(t, "avro-java") + "/*"
	var input strings.Builder
	for seed := range uint64(pairs) {
		fmt.Fprintf(&input, "%s\t%s\n", makeSchema(seed, 1), makeSchema(seed, 2))
	}
	compatible := 0
	for seed, java := range run[struct {
		Compatible bool
		Payload    []byte
	}](t, input.String(), "java", "-cp", jars, "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "testdata/Compare.java") {
		readerText, writerText := makeSchema(uint64(seed), 1), makeSchema(uint64(seed), 2)
		reader := compile(t, schema.Source{Type: schema.Avro, Text: readerText})
		writer := compile(t, schema.Source{Type: schema.Avro, Text: writerText})
		if err := reader.CheckReads(writer, new(schema.Budget)); (err == nil) != java.Compatible {
			t.Fatalf("Java says %t, but: %v\nreader: %s\nwriter: %s", java.Compatible, err, readerText, writerText)
		}
		if java.Compatible && readerText != writerText {
			compatible++
		}
		payload, err := writer.AppendPayload(nil, decode(t, writer, java.Payload), "", new(schema.Budget))
		if err != nil {
			t.Fatalf("%s: got %v, want no error", writerText, err)
		}
		decode(t, writer, payload)
	}
	t.Logf("%d of %d pairs differ, and are compatible", compatible, pairs)
	if compatible < pairs/10 {
		t.Error("that is too few")
	}
}
