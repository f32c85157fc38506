package protobuf

import (
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// repeat formats 0 and 1, then 1 and 2, and so on. The format must use explicit argument indexes.
func repeat(n int, format string) string {
	var all strings.Builder
	for i := range n {
		fmt.Fprintf(&all, format, i, i+1)
	}
	return all.String()
}

// sized returns a field with a length.
func sized(number protowire.Number, body string) string {
	return string(protowire.AppendString(protowire.AppendTag(nil, number, protowire.BytesType), body))
}

func wrap(levels int, body string, around func(string) string) string {
	for range levels {
		body = around(body)
	}
	return body
}

// checkCost takes the name of the limit, or "" if the call must succeed.
func checkCost(t *testing.T, name, limit string, maxMiB uint64, call func() error) {
	t.Run(name, func(t *testing.T) {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		err := call()
		runtime.ReadMemStats(&after)
		allocated := (after.TotalAlloc - before.TotalAlloc) >> 20
		t.Log(allocated, "MiB")
		exceeded, ok := errors.AsType[*storage.LimitError](err)
		if (ok && exceeded.Name != limit) || (!ok && (err != nil || limit != "")) || allocated > maxMiB {
			t.Errorf("%.200v, after allocating %d MiB", err, allocated)
		}
	})
}

// INV-Y6.
func TestCompilingIsBounded(t *testing.T) {
	inv.Covers(t, "INV-Y6")
	deep := &descriptorpb.DescriptorProto{Name: new("M")}
	for range 200 {
		deep = &descriptorpb.DescriptorProto{Name: new("M"), NestedType: []*descriptorpb.DescriptorProto{deep}}
	}
	descriptor := toBase64(&descriptorpb.FileDescriptorProto{MessageType: []*descriptorpb.DescriptorProto{deep}})
	var diamonds []schema.Reference // each imports all before it
	for i := range 100 {
		diamonds = append(diamonds, schema.Reference{
			Name: fmt.Sprint(i),
			Text: repeat(i, `import public "%[1]d";`) + fmt.Sprintf("message M%d {}", i),
		})
	}
	fields := "message M {" + repeat(10_000, "optional M f%[1]d=%[2]d;") + "}"
	for name, c := range map[string]struct {
		text, limit string
		maxMiB      uint64
		references  []schema.Reference
	}{
		"nested messages":   {strings.Repeat("message M{", 8000) + strings.Repeat("}", 8000), "schema_depth", 1, nil},
		"hidden nesting":    {strings.Repeat(`message M{/*}*/option a="\"}";`, 200), "schema_depth", 1, nil},
		"nested options":    {"option (o) = {" + strings.Repeat("a<", 50_000), "schema_depth", 1, nil},
		"nested descriptor": {descriptor, "schema_depth", 1, nil},
		"long option":       {"option (o) = /**/ {" + strings.Repeat("a:1 ", 10_000) + "}", "decode_steps", 1, nil},
		"line of comments":  {strings.Repeat("/**/;", 50_000), "decode_steps", 1, nil},
		"line of names":     {`message M { reserved ` + repeat(25_000, `"a%[1]d",`) + `"b"; }`, "decode_steps", 1, nil},
		"long name": {
			"message " + strings.Repeat("M", 100_000) + "{" + repeat(5000, "enum E%[1]d{}") + "}",
			"protobuf_name_bytes", 20, nil,
		},
		"many scopes": {
			`import "0"; package a` + strings.Repeat(".abc", 99) + ";" + strings.ReplaceAll(fields, " M f", " M0 f"),
			"decode_steps", 60, diamonds[:1],
		},
		"shared options": {
			"message M { extensions " + repeat(500, "%[2]d,") + "501 [" + strings.Repeat("(a)=1,", 500) + "(a)=1]; }",
			"", 5, nil,
		},
		"public imports":   {`import "99"; message M { optional M0 m = 1; }`, "", 20, diamonds},
		"many fields":      {fields, "", 60, nil},
		"many maps":        {proto3 + "message M {" + repeat(10_000, "map<bool,M> f%[1]d=%[2]d;") + "}", "", 100, nil},
		"empty statements": {"message M {}" + strings.Repeat(";", 250_000), "", 100, nil},
	} {
		checkCost(t, name, c.limit, c.maxMiB, func() error {
			_, err := Compile(&schema.Source{Text: c.text, References: c.references})
			return err
		})
	}
}

// INV-Y6.
func TestRecordsAreBounded(t *testing.T) {
	inv.Covers(t, "INV-Y6")
	all, edition := compile(t, readSchema(t, "all")), compile(t, readSchema(t, "edition"))
	longName := compile(t, proto3+`message M { repeated E e = 1; } enum E { `+strings.Repeat("A", 500)+` = 0; }`)
	inAny := func(body string) string { return sized(9, sized(1, "test.All")+sized(2, body)) }
	inList := func(value string) string { return sized(6, sized(1, value)) }
	groups := func(levels int, body string) string {
		return strings.Repeat("\x1b", levels) + body + strings.Repeat("\x1c", levels)
	}
	for name, c := range map[string]struct {
		schema      schema.Schema
		body, limit string
		maxMiB      uint64
	}{
		"nested messages": {all, wrap(2000, "", func(body string) string { return sized(3, body) }), "decode_depth", 1},
		"nested Any":      {all, wrap(200, "", inAny), "decode_depth", 1},
		"nested lists":    {all, sized(10, wrap(200, "", inList)), "decode_depth", 1},
		"nested groups":   {edition, groups(200, ""), "decode_depth", 1},
		"large groups":    {edition, groups(90, strings.Repeat("\x08\x01", 200_000)), "decode_steps", 1},
		"packed numbers":  {all, sized(4, strings.Repeat("\x00", 1_000_001)), "decode_steps", 60},
		"empty entries":   {all, strings.Repeat("\x32\x00", 330_000), "", 120},
		"replaced values": {all, strings.Repeat("\x12\x00\x08\x00", 50_000), "", 10},
	} {
		payload := []byte("\x00" + c.body)
		checkCost(
			t,
			"validate "+name,
			c.limit,
			c.maxMiB,
			func() error { return c.schema.Validate(payload, new(schema.Budget)) },
		)
		checkCost(t, "decode "+name, c.limit, c.maxMiB, func() error {
			_, err := c.schema.AppendJSON(nil, payload, new(schema.Budget))
			return err
		})
	}
	checkCost(t, "long symbol", "decoded_bytes", 60, func() error {
		_, err := longName.AppendJSON(nil, []byte("\x00"+sized(1, strings.Repeat("\x00", 100_000))), new(schema.Budget))
		return err
	})
	replaced := wrap(200, "", func(body string) string { return sized(7, body) + sized(5, "") })
	checkCost(t, "nested replaced values", "decode_depth", 1, func() error {
		return all.Validate([]byte("\x00"+replaced), new(schema.Budget))
	})
	for name, c := range map[string]struct{ text, limit string }{
		"nested JSON": {strings.Repeat(`{"child":`, 101), "decode_depth"},
		"exponents":   {`{"list":[` + strings.Repeat("1e9,", 100_000) + `1]}`, "decode_steps"},
		"many values": {`{"value":[` + strings.Repeat(`0,`, 500_000) + `0]}`, "decode_steps"},
		"many paths":  {`{"mask":"` + strings.Repeat("a,", 1_000_000) + `"}`, "decode_steps"},
		"large text":  {`{"first_name":"` + strings.Repeat("a", storage.MaxLargeRecordBytes) + `"}`, "record_bytes"},
	} {
		checkCost(t, name, c.limit, 128, func() error {
			_, err := all.AppendPayload(nil, []byte(c.text), "", new(schema.Budget))
			return err
		})
	}
}

// INV-Y6: messages in different packages can have the same name, so each is compared with many.
func TestComparingIsBounded(t *testing.T) {
	inv.Covers(t, "INV-Y6")
	var references []schema.Reference
	for i := range 99 {
		text := proto3 + fmt.Sprintf("package p%d; message R {", i) + repeat(100, "bool f%[1]d=%[2]d;") + "}"
		references = append(references, schema.Reference{Name: fmt.Sprint(i), Text: text})
	}
	build := func(choose func(int) int) schema.Schema {
		var fields strings.Builder
		for i := range 3000 {
			fmt.Fprintf(&fields, "p%d.R f%d=%d;", choose(i), i, i+1)
		}
		return compile(t, proto3+repeat(99, `import "%[1]d";`)+"message M {"+fields.String()+"}", references...)
	}
	reader, writer := build(func(i int) int { return i % 99 }), build(func(i int) int { return i / 99 })
	checkCost(t, "namesakes", "decode_steps", 5, func() error { return reader.CheckReads(writer, new(schema.Budget)) })
}
