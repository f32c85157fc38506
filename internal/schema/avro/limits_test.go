package avro

import (
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/testutil/testrace"
	"github.com/malachilog/malachi/storage"
)

// doubling returns a record whose value has 2^levels leaves. Each type is a field of it.
func doubling(levels int, leaf, fallback string) string {
	use := func(name, of string) string {
		if fallback == "" {
			return typed(name, of)
		}
		return optional(name, of, fallback)
	}
	fields := []string{use("f0", record("T0", leaf))}
	for i := 1; i <= levels; i++ {
		previous := fmt.Sprintf(`"T%d"`, i-1)
		fields = append(
			fields,
			use(fmt.Sprint("f", i), record(fmt.Sprint("T", i), use("a", previous), use("b", previous))),
		)
	}
	return record("Top", fields...)
}

// repeated returns the JSON of n values.
func repeated(n int, value func(int) string) string {
	all := make([]string, n)
	for i := range all {
		all[i] = value(i)
	}
	return strings.Join(all, ",")
}

// INV-Y6.
func TestCostlyInputIsRefusedCheaply(t *testing.T) {
	inv.Covers(t, "INV-Y6")
	type call func(schema.Schema, *schema.Budget) error
	decode := func(payload string) call {
		return func(s schema.Schema, b *schema.Budget) error {
			_, err := s.AppendJSON(nil, []byte(payload), b)
			return err
		}
	}
	encode := func(text string) call {
		return func(s schema.Schema, b *schema.Budget) error {
			_, err := s.AppendPayload(nil, []byte(text), "", b)
			return err
		}
	}
	readItself := func(s schema.Schema, b *schema.Budget) error { return s.CheckReads(s, b) }
	long := strings.Repeat("n", 100_000)
	symbol := long[:LimitName.Max]
	twins := record("A", typed("x", `["null","A",`+record("B", typed("x", `["null","A","B"]`))+`]`))
	namesakes := `[` + repeated(1500, func(i int) string {
		return record(fmt.Sprintf("n%d.R", i), typed(fmt.Sprint("f", i), `"int"`))
	}) + `]`
	for name, c := range map[string]struct {
		schema, limit string
		run           call
	}{
		"records that double":  {doubling(60, "", ""), "decode_steps", decode("")},
		"defaults that double": {doubling(60, optional("n", `"int"`, `1`), `{}`), "decode_steps", encode(`{}`)},
		"arrays of nulls":      {arrayOf(arrayOf(`"null"`)), "decode_steps", decode("\xfe\x0f" + strings.Repeat("\xfe\x3f\x00", 1023))},
		"endless record":       {record("R", typed("r", `"R"`)), "decode_depth", decode("")},
		"long symbol":          {arrayOf(`{"type":"enum","name":"E","symbols":["` + symbol + `"]}`), "decoded_bytes", decode("\xc0\x9a\x0c" + strings.Repeat("\x00", 100_001))},
		"long default":         {arrayOf(record("R", optional("s", `"string"`, `"`+long+`"`))), "record_bytes", encode(`[{}` + strings.Repeat(`,{}`, 1000) + `]`)},
		"long decimal":         {price, "decode_steps", decode("\xc0\x9a\x0c" + long)},
		"large scale":          {`{"type":"bytes","logicalType":"decimal","precision":60000,"scale":60000}`, "decode_steps", decode("\x00")},
		"branches that double": {twins, "decode_steps", encode(strings.Repeat(`{"x":`, 40) + `1` + strings.Repeat(`}`, 40))},
		"many namesakes":       {namesakes, "decode_steps", readItself},
		"deep schema":          {strings.Repeat(`{"type":"array","items":`, 101) + `"int"` + strings.Repeat(`}`, 101), "schema_depth", nil},
		"long namespace":       {record(long+".R", repeated(1500, func(i int) string { return typed(fmt.Sprint("f", i), record(fmt.Sprint("R", i))) })), "avro_name_bytes", nil},
	} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		s, err := Compile(&schema.Source{Text: c.schema})
		if err == nil && c.run != nil {
			err = c.run(s, new(schema.Budget))
		}
		runtime.ReadMemStats(&after)
		allocated := (after.TotalAlloc - before.TotalAlloc) >> 20
		costly := allocated > 100 && !testrace.Enabled // the race detector adds allocations
		if limit, ok := errors.AsType[*storage.LimitError](err); !ok || limit.Name != c.limit || costly {
			t.Errorf("%s: %.200v, after allocating %d MiB", name, err, allocated)
		}
	}
}
