package avro

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/testutil/testseed"
)

// generator draws from so few names and values that the branches of a union often look alike.
type generator struct {
	*rand.Rand
	named int
}

func pick[T any](g *generator, choices ...T) T { return choices[g.IntN(len(choices))] }

// drawNames returns sorted names for fields or map keys. Some are also the names of branches.
func (g *generator) drawNames() (names []string) {
	for _, name := range []string{"N1", "a", "long", "map"} {
		if g.IntN(4) == 0 {
			names = append(names, name)
		}
	}
	return names
}

// drawBranch returns a type other than a union, and its name in one.
func (g *generator) drawBranch(depth int) (text, name string) {
	g.named++
	name = fmt.Sprint("N", g.named)
	switch choice := g.IntN(10); {
	case choice < 3 && depth > 0:
		var fields []string
		for _, field := range g.drawNames() {
			fields = append(fields, typed(field, g.drawType(depth-1)))
		}
		return record(name, fields...), name
	case choice == 3 && depth > 0:
		kind := pick(g, "array", "map", "map")
		member := map[string]string{"array": "items", "map": "values"}[kind]
		return fmt.Sprintf(`{"type":%q,%q:%s}`, kind, member, g.drawType(depth-1)), kind
	case choice == 4:
		return fmt.Sprintf(`{"name":%q,"type":%s}`, name, pick(g,
			`"enum","symbols":["AAAA","NaN"]`, `"enum","symbols":["B"]`, `"fixed","size":3`,
			`"fixed","size":16,"logicalType":"uuid"`, `"fixed","size":1,"logicalType":"decimal","precision":3`)), name
	case choice == 5:
		return pick(g, price, `"bytes"`), "bytes"
	}
	name = pick(g, "null", "boolean", "int", "long", "float", "double", "string")
	return annotated(name, pick(g, "", "date", "timestamp-millis", "timestamp-nanos", "local-timestamp-micros")), name
}

func (g *generator) drawType(depth int) string {
	var branches []string
	seen := map[string]bool{}
	for range pick(g, 1, 1, 2, 3, 6) {
		if text, name := g.drawBranch(depth); !seen[name] {
			seen[name], branches = true, append(branches, text)
		}
	}
	if len(branches) == 1 {
		return branches[0]
	}
	return "[" + strings.Join(branches, ",") + "]"
}

func appendSized(b []byte, text string) []byte {
	return append(binary.AppendVarint(b, int64(len(text))), text...)
}

// appendValue writes the shortest payload of a value, so that equal values have equal bytes.
func (g *generator) appendValue(b []byte, n *node) []byte {
	number := pick(g, 0, 1, 0.5, 0.1, 1e21, math.Copysign(0, -1), math.NaN(), math.Inf(1), g.NormFloat64())
	switch n.kind {
	case kindNull:
	case kindBoolean:
		b = append(b, pick[byte](g, 0, 1))
	case kindInt:
		b = binary.AppendVarint(b, pick[int64](g, 0, 1, -1, math.MinInt32, int64(g.Int32()>>g.IntN(31))))
	case kindLong:
		b = binary.AppendVarint(b, pick(g, 0, 1, math.MinInt64, math.MaxInt64, int64(g.Uint64())>>g.IntN(63)))
	case kindFloat:
		b = binary.LittleEndian.AppendUint32(b, math.Float32bits(float32(number)))
	case kindDouble:
		b = binary.LittleEndian.AppendUint64(b, math.Float64bits(number))
	case kindString:
		b = appendSized(b, pick(g, "", "AAAA", "NaN", "1", "3e51234", "1970-01-01", "é\"", strings.Repeat("0", 32)))
	case kindBytes:
		b = appendSized(b, pick(g, "\x00", "d", "\xff", "\x01\x00\x00"))
	case kindFixed:
		b = append(b, bytes.Repeat([]byte{pick[byte](g, 0, 1, 0xff)}, n.size)...)
	case kindEnum:
		b = binary.AppendVarint(b, int64(g.IntN(len(n.symbols))))
	case kindUnion:
		i := g.IntN(len(n.branches))
		b = g.appendValue(binary.AppendVarint(b, int64(i)), n.branches[i])
	case kindRecord:
		for _, f := range n.fields {
			b = g.appendValue(b, f.node)
		}
	case kindArray, kindMap:
		keys := g.drawNames()
		if len(keys) > 0 {
			b = binary.AppendVarint(b, int64(len(keys)))
		}
		for _, key := range keys {
			if n.kind == kindMap {
				b = appendSized(b, key)
			}
			b = g.appendValue(b, n.items)
		}
		b = append(b, 0)
	}
	return b
}

func TestEncodingADecodedRecordGivesTheSameValue(t *testing.T) {
	random := rand.New(rand.NewPCG(testseed.For(t), 0))
	for range 3000 {
		g := &generator{Rand: random}
		source := record("Top", typed("v", g.drawType(3)))
		s := compile(t, source)
		for range 20 {
			payload := g.appendValue(nil, s.(*node))
			text, err := s.AppendJSON(nil, payload, new(schema.Budget))
			if err != nil {
				t.Fatalf("%s: got %q: %v, want no error", source, payload, err)
			}
			again, err := s.AppendPayload(nil, text, "", new(schema.Budget))
			if !bytes.Equal(again, payload) || err != nil {
				t.Fatalf("%s: %q became %s, and then %q, %v", source, payload, text, again, err)
			}
		}
	}
}
