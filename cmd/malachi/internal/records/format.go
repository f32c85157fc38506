package records

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// recordFormat appends the output form of a record to b.
type recordFormat func(b []byte, topic string, r *client.Record) ([]byte, error)

// outputFlags say how a command prints records.
type outputFlags struct {
	template string
	raw      bool
	decode   bool
	kind     *flags.Choice
}

func addOutputFlags(cmd *cobra.Command) *outputFlags {
	f := &outputFlags{kind: flags.Output(cmd, "output format", "text", "json")}
	cmd.Flags().StringVar(&f.template, "format", "", "output `TEMPLATE`, such as '%t %k %v'")
	cmd.Flags().BoolVar(&f.raw, "raw", false, "do not escape control characters on a terminal")
	cmd.Flags().BoolVar(&f.decode, "decode", false, "show and search keys and values that have a schema as JSON")
	return f
}

// recordFormat returns the output formatter. isTerminal describes stdout.
func (f *outputFlags) recordFormat(isTerminal, severalTopics bool) (recordFormat, error) {
	show := func(b []byte) []byte { return b }
	if isTerminal && !f.raw {
		show = terminal.Visible
	}
	if f.kind.Value != "json" {
		format, err := textFormat(cmp.Or(f.template, "%v"), show)
		if err == nil && isTerminal && !f.raw {
			format = labelTombstones(format)
		}
		return format, err
	}
	if f.template != "" {
		return nil, exit.Usage("--format and -o json are mutually exclusive")
	}
	return jsonFormat(show, severalTopics), nil
}

// labelTombstones lets a person tell a tombstone from an empty value.
func labelTombstones(format recordFormat) recordFormat {
	return func(b []byte, topic string, r *client.Record) ([]byte, error) {
		if r.Tombstone {
			r = new(*r)
			r.Value = []byte("(tombstone)")
		}
		return format(b, topic, r)
	}
}

// recordField extracts the value of a template placeholder.
type recordField func(topic string, r *client.Record) []byte

// recordFields maps the character after % to its field.
var recordFields = map[byte]recordField{
	'v': func(_ string, r *client.Record) []byte { return r.Value },
	'k': func(_ string, r *client.Record) []byte { return r.Key },
	't': func(_ string, r *client.Record) []byte { return r.Time.UTC().AppendFormat(nil, time.RFC3339Nano) },
	'a': func(_ string, r *client.Record) []byte { return r.AppendTime.UTC().AppendFormat(nil, time.RFC3339Nano) },
	'i': func(_ string, r *client.Record) []byte { return []byte(r.ID) },
	'd': func(_ string, r *client.Record) []byte { return strconv.AppendBool(nil, r.Tombstone) },
	'h': func(_ string, r *client.Record) (b []byte) {
		for i, h := range r.Headers {
			if i > 0 {
				b = append(b, ',')
			}
			b = append(append(append(b, h.Key...), '='), h.Value...)
		}
		return b
	},
	'p': func(_ string, r *client.Record) []byte {
		if r.Partition == nil {
			return nil
		}
		return strconv.AppendInt(nil, int64(*r.Partition), 10)
	},
	'o': func(_ string, r *client.Record) []byte {
		if !hasOffset(r) {
			return nil
		}
		return strconv.AppendInt(nil, r.Offset, 10)
	},
	'T': func(topic string, _ *client.Record) []byte { return []byte(topic) },
	'%': func(string, *client.Record) []byte { return []byte{'%'} },
}

func hasOffset(r *client.Record) bool { return r.Partition != nil && r.Offset >= 0 }

// templateHelp describes the template syntax in lines.
var templateHelp = [...]string{
	`%v value, %k key, %t time, %a arrival, %h headers, %i ID, %d true if deleted,`,
	`%T topic, %p Kafka partition, %o Kafka offset, %% for %;`,
	`\t, \0 and the like; a final \c: no newline.`,
}

// textFormat compiles a template. Each record ends with a newline, unless the template ends with
// \c. The function show escapes field values.
func textFormat(template string, show func([]byte) []byte) (recordFormat, error) {
	bad := exit.Usage("--format %q: want %s", template, strings.Join(templateHelp[:], " "))
	rest, open := strings.CutSuffix(template, `\c`)
	var literals []string // the text before each field
	var fields []recordField
	var text []byte
	for rest != "" {
		if rest[0] == '%' {
			if len(rest) < 2 || recordFields[rest[1]] == nil {
				return nil, bad
			}
			literals = append(literals, string(text))
			fields = append(fields, recordFields[rest[1]])
			text = nil
			rest = rest[2:]
			continue
		}
		if after, ok := strings.CutPrefix(rest, `\0`); ok {
			text, rest = append(text, 0), after
			continue
		}
		r, wide, after, err := strconv.UnquoteChar(rest, 0)
		switch {
		case err != nil:
			return nil, bad
		case wide:
			text = utf8.AppendRune(text, r)
		default:
			text = append(text, byte(r))
		}
		rest = after
	}
	if !open {
		text = append(text, '\n')
	}
	return func(b []byte, topic string, r *client.Record) ([]byte, error) {
		for i, field := range fields {
			b = append(append(b, literals[i]...), show(field(topic, r))...)
		}
		return append(b, text...), nil
	}, nil
}

// jsonFormat formats one malachi.v1.Record per line.
func jsonFormat(show func([]byte) []byte, withTopic bool) recordFormat {
	return func(b []byte, topic string, r *client.Record) ([]byte, error) {
		if !withTopic {
			topic = ""
		}
		line, err := recordJSON(topic, r)
		return append(append(b, show(line)...), '\n'), err
	}
}

// recordJSON encodes r as a single-line malachi.v1.Record.
func recordJSON(topic string, r *client.Record) ([]byte, error) {
	m := &v1.Record{Time: timestamppb.New(r.Time), Topic: topic, Tombstone: r.Tombstone, Partition: r.Partition}
	if hasOffset(r) {
		m.Offset = &r.Offset
	}
	if !r.Tombstone {
		m.Value = payload(r.Value)
	}
	if r.Key != nil {
		m.Key = payload(r.Key)
	}
	for _, h := range r.Headers {
		m.Headers = append(m.Headers, &v1.Header{Key: h.Key, Value: payload(h.Value), Null: r.IsNull(h)})
	}
	b, err := protojson.Marshal(m)
	if err != nil {
		return nil, fmt.Errorf("encode record: %w", err)
	}
	var line bytes.Buffer
	if err := json.Compact(&line, b); err != nil { // protojson's whitespace is not stable
		return nil, fmt.Errorf("encode record: %w", err)
	}
	if r.Decoded != nil {
		return addDecoded(line.Bytes(), r)
	}
	return line.Bytes(), nil
}

// payload wraps b as text if it is valid UTF-8, and otherwise as data.
func payload(b []byte) *v1.Payload {
	if utf8.Valid(b) {
		return &v1.Payload{Form: &v1.Payload_Text{Text: string(b)}}
	}
	return &v1.Payload{Form: &v1.Payload_Data{Data: b}}
}
