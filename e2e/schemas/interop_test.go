package schemas

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/twmb/avro"
	"github.com/twmb/avro/ocf"

	"github.com/malachilog/malachi/internal/schema"
)

func TestAvrosInteroperabilitySchemaIsDecodedAndEncoded(t *testing.T) {
	const want = `{"intField":-2147483648,"longField":9223372036854775807,"stringField":"für","boolField":true,` +
		`"floatField":1.5,"doubleField":-0.1,"bytesField":"AP8=","nullField":null,"arrayField":[5,0.25],` +
		`"mapField":{"a":{"label":"b"}},"unionField":["eA=="],"enumField":"C",` +
		`"fixedField":"MDEyMzQ1Njc4OWFiY2RlZg==",` +
		`"recordField":{"label":"root","children":[{"label":"leaf","children":[]}]}}`
	written := run[struct {
		Text    string
		Payload []byte
	}](t, "", findTool(t, "schema-python")+"/bin/python", "testdata/interop.py")[0]
	s := compile(t, schema.Source{Type: schema.Avro, Text: written.Text})
	if got := decode(t, s, written.Payload); string(got) != want {
		t.Errorf("decoded %s", got)
	}
	if got, err := s.AppendPayload(nil, []byte(want), "", new(schema.Budget)); !bytes.Equal(got, written.Payload) {
		t.Errorf("encoded %q, %v; want %q", got, err, written.Payload)
	}
}

// The files are from the Avro project's Java library. The module twmb/avro has copies.
func TestAvrosInteroperabilityFilesAreDecodedAndEncoded(t *testing.T) {
	if testing.Short() {
		t.Skip("it runs another program")
	}
	module, err := exec.CommandContext(t.Context(), "go", "list", "-m", "-f", "{{.Dir}}", "github.com/twmb/avro").
		Output()
	check(t, err)
	paths, _ := filepath.Glob(strings.TrimSpace(string(module)) + "/ocf/testdata/avro-share/*.avro")
	if len(paths) < 6 {
		t.Fatalf("found only %q", paths)
	}
	for _, path := range paths {
		file, err := os.ReadFile(path)
		check(t, err)
		text, payload := readAsArray(t, file)
		s := compile(t, schema.Source{Type: schema.Avro, Text: text})
		decoded := decode(t, s, payload)
		var got any
		check(t, json.Unmarshal(decoded, &got))
		if want := readWithLibrary(t, file); !reflect.DeepEqual(got, want) {
			t.Errorf("%s: decoded %.500s", path, decoded)
		}
		encoded, err := s.AppendPayload(nil, decoded, "", new(schema.Budget))
		check(t, err)
		if !bytes.Equal(decode(t, s, encoded), decoded) {
			t.Errorf("%s: the records change when they are encoded", path)
		}
	}
}

// readAsArray returns the blocks of a container file as those of one array, with its schema.
func readAsArray(t *testing.T, file []byte) (text string, payload []byte) {
	const magicBytes, syncBytes = 4, 16
	var meta map[string][]byte
	rest, err := avro.MustParse(`{"type":"map","values":"bytes"}`).Decode(file[magicBytes:], &meta)
	check(t, err)
	zstd := ocf.MustZstdCodec(nil, nil)
	defer zstd.Close()
	codecs := map[string]ocf.Codec{"deflate": ocf.DeflateCodec(1), "snappy": ocf.SnappyCodec(), "zstandard": zstd}
	for rest = rest[syncBytes:]; len(rest) > 0; rest = rest[syncBytes:] {
		count, size := binary.Varint(rest)
		var block []byte
		rest, err = avro.MustParse(`"bytes"`).Decode(rest[size:], &block)
		if codec := codecs[string(meta["avro.codec"])]; err == nil && codec != nil {
			block, err = codec.Decompress(block)
		}
		check(t, err)
		payload = append(binary.AppendVarint(payload, count), block...)
	}
	return `{"type":"array","items":` + string(meta["avro.schema"]) + `}`, append(payload, 0)
}

// readWithLibrary returns the records of a container file, as decoded JSON.
func readWithLibrary(t *testing.T, file []byte) (all any) {
	reader, err := ocf.NewReader(bytes.NewReader(file))
	check(t, err)
	defer reader.Close()
	var records []any
	for {
		var record any
		if err = reader.Decode(&record); errors.Is(err, io.EOF) {
			break
		}
		check(t, err)
		records = append(records, record)
	}
	text, err := json.Marshal(records)
	check(t, errors.Join(err, json.Unmarshal(text, &all)))
	return all
}
