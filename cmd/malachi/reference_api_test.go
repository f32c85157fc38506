package main

import (
	"fmt"
	"os"
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/bufbuild/protocompile"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// apiPage describes the calls, messages and fields of the API with the comments of their
// definition.
func apiPage(t *testing.T) string {
	const dir = "malachi/v1"
	entries, err := os.ReadDir("../../proto/" + dir)
	if err != nil {
		t.Fatal(err)
	}
	var names []string
	for _, e := range entries {
		names = append(names, path.Join(dir, e.Name()))
	}
	files, err := (&protocompile.Compiler{
		Resolver: protocompile.WithStandardImports(&protocompile.SourceResolver{
			ImportPaths: []string{"../../proto"},
		}),
		SourceInfoMode: protocompile.SourceInfoStandard,
	}).Compile(t.Context(), names...)
	if err != nil {
		t.Fatal(err)
	}
	var services, messages, enums strings.Builder
	for _, f := range files {
		for s := range all(f.Services()) {
			fmt.Fprintf(&services, "\n## %s\n\n%s\n\n| call | response | description |\n| --- | --- | --- |\n",
				s.Name(), leadingComment(f, s))
			for m := range all(s.Methods()) {
				answer := typeLink(m.Output())
				if m.IsStreamingServer() {
					answer = "stream of " + answer
				}
				if leadingComment(f, m) == "" {
					t.Errorf("%s has no comment", m.FullName())
				}
				fmt.Fprintf(&services, "| `%s`(%s) | %s | %s |\n",
					m.Name(), typeLink(m.Input()), answer, leadingComment(f, m))
			}
		}
		for m := range all(f.Messages()) {
			writeMessage(&messages, f, m)
		}
		for e := range all(f.Enums()) {
			if e.Name() == "Reason" { // errors.md has them
				continue
			}
			fmt.Fprintf(&enums, "\n### %s\n\n%s\n\n", e.Name(), leadingComment(f, e))
			for v := range all(e.Values()) {
				fmt.Fprintf(&enums, "- `%s` %s\n", v.Name(), leadingComment(f, v))
			}
		}
	}
	return "# API\n\n" +
		"Every call is `POST /malachi.v1.SERVICE/CALL` on the API port, with JSON or Protobuf, over Connect,\n" +
		"gRPC or gRPC-Web. JSON requests accept field names as shown here or in `camelCase`, and responses\n" +
		"use `camelCase`. An omitted field is 0, false or empty. See [clients](../develop/clients.md) for examples,\n" +
		"and [errors](errors.md).\n" +
		collapseBlankLines(services.String()+"\n## Messages\n"+messages.String()+"\n## Enums\n"+enums.String())
}

func writeMessage(out *strings.Builder, f protoreflect.FileDescriptor, m protoreflect.MessageDescriptor) {
	if m.IsMapEntry() {
		return
	}
	name := strings.TrimPrefix(string(m.FullName()), string(f.Package())+".")
	fmt.Fprintf(out, "\n### %s\n\n%s\n", name, leadingComment(f, m))
	if m.Fields().Len() > 0 {
		out.WriteString("\n| field | type | meaning |\n| --- | --- | --- |\n")
	}
	for field := range all(m.Fields()) {
		typ := field.Kind().String()
		if d := field.Message(); d != nil {
			typ = typeLink(d)
		} else if d := field.Enum(); d != nil {
			typ = typeLink(d)
		}
		switch {
		case field.IsMap():
			typ = fmt.Sprintf("map of %s to %s", field.MapKey().Kind(), field.MapValue().Kind())
		case field.IsList():
			typ = "list of " + typ
		}
		text := leadingComment(f, field)
		if o := field.ContainingOneof(); o != nil && !o.IsSynthetic() {
			text = strings.TrimSpace("One of `" + string(o.Name()) + "`. " + text)
		}
		fmt.Fprintf(out, "| `%s` | %s | %s |\n", field.Name(), typ, text)
	}
	for inner := range all(m.Messages()) {
		writeMessage(out, f, inner)
	}
	for e := range all(m.Enums()) {
		fmt.Fprintf(out, "\n### %s.%s\n\n%s\n\n", name, e.Name(), leadingComment(f, e))
		for v := range all(e.Values()) {
			fmt.Fprintf(out, "- `%s` %s\n", v.Name(), leadingComment(f, v))
		}
	}
}

// typeLink names a type, with a link if it is on this page.
func typeLink(d protoreflect.Descriptor) string {
	name, own := strings.CutPrefix(string(d.FullName()), "malachi.v1.")
	if name == "Reason" {
		return "[Reason](errors.md)"
	}
	if !own {
		return name
	}
	return fmt.Sprintf("[%s](#%s)", name, strings.ToLower(strings.ReplaceAll(name, ".", "")))
}

// leadingComment is the comment in front of a definition, on one line.
func leadingComment(f protoreflect.FileDescriptor, d protoreflect.Descriptor) string {
	text := strings.Join(strings.Fields(f.SourceLocations().ByDescriptor(d).LeadingComments), " ")
	return strings.ReplaceAll(text, "|", `\|`)
}

// collapseBlankLines leaves one empty line where there were several, and no blanks at the end of a
// line.
func collapseBlankLines(text string) string {
	lines := strings.Split(text, "\n")
	for i := range lines {
		lines[i] = strings.TrimRight(lines[i], " ")
	}
	return strings.Join(slices.CompactFunc(lines, func(a, b string) bool { return a == "" && b == "" }), "\n")
}

// all yields the members of a list of descriptors.
func all[D any](list interface {
	Len() int
	Get(i int) D
}) func(yield func(D) bool) {
	return func(yield func(D) bool) {
		for i := range list.Len() {
			if !yield(list.Get(i)) {
				return
			}
		}
	}
}
