package protobuf

import (
	"encoding/binary"
	"math"
	"math/rand/v2"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/testutil/testseed"
)

// appendRandomFields writes fields in any order, and repeats some. The message can be invalid.
func appendRandomFields(b []byte, r *rand.Rand, m *message, depth int) []byte {
	for n := r.IntN(5); n > 0 && depth > 0 && len(m.fields) > 0; n-- {
		f, bits := m.fields[r.IntN(len(m.fields))], uint64(int64(r.Uint64())>>r.IntN(80))
		b = protowire.AppendTag(b, f.number, f.wire)
		switch {
		case f.kind == protoreflect.GroupKind:
			b = protowire.AppendTag(appendRandomFields(b, r, f.message, depth-1), f.number, protowire.EndGroupType)
		case f.message != nil:
			b = protowire.AppendBytes(b, appendRandomFields(nil, r, f.message, depth-1))
		case f.wire == protowire.BytesType:
			b = protowire.AppendString(b, []string{"", "a_b", "aB", "NaN", "é\"\x00", "a,b"}[r.IntN(6)])
		case f.wire == protowire.Fixed32Type:
			b = protowire.AppendFixed32(b, uint32(bits&math.MaxUint32))
		case f.wire == protowire.Fixed64Type:
			b = protowire.AppendFixed64(b, bits)
		default:
			b = protowire.AppendVarint(b, bits)
		}
	}
	return b
}

func TestEncodingADecodedRecordGivesTheSameValue(t *testing.T) {
	r := rand.New(rand.NewPCG(testseed.For(t), 0))
	for _, name := range []string{"all", "proto2", "edition"} {
		source := readSchema(t, name) + "message Created {} message Deleted {}"
		s, o, messages := compile(t, source).(*file), newOracle(t, source), describe(t, source).Messages()
		checked := 0
		for range 10_000 {
			i := r.IntN(len(s.top)) * r.IntN(2)
			body := appendRandomFields(nil, r, s.top[i], 4)
			payload := append(binary.AppendVarint([]byte{2}, int64(i)), body...)
			if s.Validate(payload, new(schema.Budget)) != nil {
				continue
			}
			text, _ := s.AppendJSON(nil, payload, new(schema.Budget))
			again, err := s.AppendPayload(nil, text, s.NameType(payload), new(schema.Budget))
			m, start, _ := s.readIndexes(again)
			o.message = messages.Get(i)
			want, _ := o.parse(body)
			if got, _ := o.parse(again[start:]); err != nil || m != s.top[i] || !proto.Equal(got, want) {
				t.Fatalf("%s: %q became %s, and then %q, %v", name, payload, text, again, err)
			}
			checked += min(len(body), 1)
		}
		if checked < 200 {
			t.Errorf("%s: only %d records were valid and had fields", name, checked)
		}
	}
}
