package terminal

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"
	"sigs.k8s.io/yaml"

	"github.com/malachilog/malachi/internal/shell"
	"github.com/malachilog/malachi/internal/values"
)

// Show writes a response message. JSON and YAML include zero values, but not optional fields that
// are unset, which mean "unknown" or "inherited".
func Show(w io.Writer, format string, m proto.Message, table func(row func(cells ...any))) error {
	if format == "table" {
		return ShowTable(w, table)
	}
	b, err := protojson.MarshalOptions{EmitDefaultValues: true}.Marshal(m)
	if err != nil {
		return fmt.Errorf("encode response: %w", err)
	}
	return ShowJSON(w, format, b)
}

// ShowJSON writes a JSON text as json or yaml.
func ShowJSON(w io.Writer, format string, b []byte) (err error) {
	var out bytes.Buffer
	if format == "yaml" {
		// The JSON is parsed as YAML, which refuses or folds these characters unless they are
		// escaped.
		escaped := strings.NewReplacer("\ufeff", `\ufeff`, "\ufffe", `\ufffe`, "\uffff", `\uffff`).Replace(
			string(Visible(b)))
		if b, err = yaml.JSONToYAML([]byte(escaped)); err == nil {
			out.Write(b)
		}
	} else if err = json.Indent(&out, b, "", "  "); err == nil { // protojson's whitespace is not stable
		out.WriteByte('\n')
	}
	if err != nil {
		return fmt.Errorf("encode response: %w", err)
	}
	text := out.Bytes()
	if Is(w) {
		text = Visible(text)
	}
	if _, err := w.Write(text); err != nil {
		return fmt.Errorf("write output: %w", err)
	}
	return nil
}

// ShowTable writes rows of cells in columns.
func ShowTable(w io.Writer, table func(row func(cells ...any))) error {
	out := bufio.NewWriter(w)
	tw := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	table(func(cells ...any) {
		text := make([]string, len(cells))
		for i, c := range cells {
			text[i] = Cell(c)
		}
		fmt.Fprintln(tw, strings.TrimRight(strings.Join(text, "\t"), "\t")) // Flush returns the error
	})
	err := tw.Flush()
	if err == nil {
		err = out.Flush()
	}
	if err != nil {
		return fmt.Errorf("write output: %w", err)
	}
	return nil
}

// Cell formats a table cell. Empty values become "-", and control characters "?".
func Cell(v any) string {
	s := ""
	switch v := v.(type) {
	case *timestamppb.Timestamp:
		if v != nil {
			s = v.AsTime().Format(time.RFC3339)
		}
	case *uint64:
		if v != nil {
			s = fmt.Sprint(*v)
		}
	case map[string]string:
		s = labelText(v)
	default:
		s = fmt.Sprint(v)
	}
	if s == "" {
		return "-"
	}
	return strings.Map(func(r rune) rune {
		if shell.IsControl(r) {
			return '?'
		}
		return r
	}, s)
}

func labelText(labels map[string]string) string {
	parts := make([]string, 0, len(labels))
	for k, v := range labels {
		parts = append(parts, k+"="+v)
	}
	slices.Sort(parts)
	return strings.Join(parts, ",")
}

// Count formats n with a singular or plural noun.
func Count[N int | int32 | int64 | uint32 | uint64](n N, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

// Visible escapes invalid UTF-8, and control characters other than tab and newline. JSON input
// keeps its meaning.
func Visible(b []byte) []byte {
	if utf8.Valid(b) && !bytes.ContainsFunc(b, shell.IsControl) {
		return b
	}
	var out []byte
	for len(b) > 0 {
		r, size := utf8.DecodeRune(b)
		switch {
		case r == utf8.RuneError && size == 1:
			out = fmt.Appendf(out, `\x%02x`, b[0])
		case shell.IsControl(r) && r != '\n' && r != '\t':
			out = fmt.Appendf(out, `\u%04x`, r)
		default:
			out = append(out, b[:size]...)
		}
		b = b[size:]
	}
	return out
}

// Size formats a rounded byte count.
func Size(n uint64) string { return values.RoughSize(n) }
