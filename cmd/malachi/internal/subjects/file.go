package subjects

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
	"github.com/malachilog/malachi/services/ingest/textinput"
)

// maxFileBytes leaves room for indentation and UTF-16.
const maxFileBytes = 4 << 20

const fileHelp = `The type follows from the extension: .avsc, .proto or .json. A .json file that
declares a record, an enum or a fixed is taken for Avro. FILE can be - for
stdin. Byte order marks, CRLF and UTF-16 are converted.

The NAME of a --reference is an Avro type, a Protobuf import or a JSON $ref.`

// schemaFile holds the flags that describe a schema in a file.
type schemaFile struct {
	cmd        *cobra.Command
	kind       string
	references []string
}

func addFileFlags(cmd *cobra.Command) *schemaFile {
	f := &schemaFile{cmd: cmd}
	cmd.Flags().StringVar(&f.kind, "type", "", "`TYPE` of the schema: avro, protobuf or json (default: by extension)")
	cmd.Flags().StringArrayVar(&f.references, "reference", nil,
		"a schema that this one refers to, as `NAME=SUBJECT[@VERSION]`; may be repeated")
	return f
}

// read returns the schema in a file, with the latest versions of its references filled in.
func (f *schemaFile) read(
	ctx context.Context,
	registry *schemaclient.Client,
	path string,
) (s schemaclient.Schema, _ error) {
	text, err := f.readText(path)
	if err != nil {
		return s, err
	}
	s.Text, s.Type = text, cmp.Or(strings.ToUpper(f.kind), string(inferType(path, text)))
	if !slices.Contains([]schema.Type{schema.Avro, schema.Protobuf, schema.JSON}, schema.Type(s.Type)) {
		return s, exit.Usage("the type of the schema in %s is not known: pass --type avro, protobuf or json", path)
	}
	pairs, err := flags.Pairs("reference", f.references)
	if err != nil {
		return s, exit.Usage("%w, as in common.proto=common@1", err)
	}
	for _, pair := range pairs {
		subject, number, err := parseVersion(pair[1], schemaclient.Latest)
		if err != nil {
			return s, err
		}
		v, err := registry.GetVersion(ctx, subject, number, false)
		if err != nil {
			return s, fmt.Errorf("--reference %s=%s: %w", pair[0], pair[1], err)
		}
		s.References = append(s.References, schemaclient.Reference{Name: pair[0], Subject: subject, Version: v.Number})
	}
	return s, nil
}

func (f *schemaFile) readText(path string) (string, error) {
	if err := session.CheckInput(f.cmd, path); err != nil {
		return "", err
	}
	return readText(f.cmd.InOrStdin(), path)
}

// readText returns a small file as UTF-8 with LF. The path "-" means stdin.
func readText(stdin io.Reader, path string) (string, error) {
	from := stdin
	if path != "-" {
		file, err := os.Open(path)
		if err != nil {
			return "", err
		}
		defer func() { _ = file.Close() }() // it was only read
		from = file
	}
	data, err := io.ReadAll(io.LimitReader(from, maxFileBytes+1))
	if err != nil {
		return "", err
	} else if len(data) > maxFileBytes {
		return "", exit.Usage("%s has more than %d MiB: check that it is the right file", path, maxFileBytes>>20)
	}
	text, line, err := textinput.Normalize(data)
	switch {
	case err != nil:
		return "", exit.Usage("%s: line %d: %w", path, line, err)
	case !utf8.Valid(text):
		return "", exit.Usage("%s: %s", path, textinput.NotUTF8)
	}
	return string(text), nil
}

// inferType returns "" if the extension is not known.
func inferType(path, text string) schema.Type {
	switch strings.ToLower(filepath.Ext(path)) {
	case ".avsc":
		return schema.Avro
	case ".proto":
		return schema.Protobuf
	case ".json":
		var top struct{ Type string }
		if json.Unmarshal([]byte(text), &top) == nil && slices.Contains([]string{"record", "enum", "fixed"}, top.Type) {
			return schema.Avro
		}
		return schema.JSON
	}
	return ""
}
