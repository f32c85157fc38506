package formats

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage/batch"
)

func TestKeyMatchesOnlyItsDecodedValue(t *testing.T) {
	const evolved = `{"type":"record","name":"K","fields":[{"name":"id","type":"int"},
		{"name":"shop","type":"string","default":"a"}]}`
	const messages = `syntax = "proto3"; message User { string name = 1; } message Key { int64 user_id = 1; }`
	for _, c := range []struct {
		kind                     schema.Type
		source, indexes, payload string
		same, other              []string
	}{
		{schema.Avro, `"long"`, "", "2", []string{"25"}, []string{"2", `"25"`, ""}},
		{schema.Avro, `"string"`, "", "\x0442", []string{"42", `"42"`}, []string{"42.0", " 42"}},
		{schema.Avro, `["long","string"]`, "", "\x02\x0442", []string{`"42"`}, []string{"42"}},
		{
			schema.Avro, evolved, "", "\x02\x02a", []string{`{"id":1}`, `{"shop":"a", "id":1}`},
			[]string{`{"id":1,"shop":"b"}`},
		},
		{schema.Avro, `{"type":"map","values":"int"}`, "", "\x04\x02b\x02\x02a\x02\x00", []string{`{"a":1,"b":1}`}, nil},
		{
			schema.Protobuf, messages, "\x02\x02", "\x08\x2a", []string{`{"userId":42}`, `{"user_id":"42"}`},
			[]string{"{}"},
		},
		{schema.JSON, `{}`, "", `{"b": "\u00e9", "a": 1}`, []string{`{"a":1,"b":"é"}`}, []string{`{"a":1}`}},
		{schema.JSON, `{}`, "", "9007199254740993", []string{"9007199254740993"}, []string{"9007199254740992"}},
		{schema.JSON, `{"maxLength":1}`, "", `"anna"`, []string{"anna", `"anna"`}, []string{"\xff"}},
	} {
		s, err := Compile(&schema.Source{Type: c.kind, Text: c.source})
		d := &schema.Decoder{Find: func(schema.Name) (schema.Compiled, error) {
			return schema.Compiled{Schema: s, ID: 1, Type: c.kind}, err
		}}
		prefix := string(schema.AppendPrefix(nil, 1)) + c.indexes
		headers := []batch.RecordHeader{{Key: []byte(schema.KeyHeader), Value: []byte(prefix)}}
		for want, texts := range map[bool][]string{true: c.same, false: c.other} {
			for _, text := range texts {
				key := schema.Key{Text: []byte(text)}
				prefixed, err := key.Match(d, []byte(prefix+c.payload), nil)
				if bare, _ := key.Match(d, []byte(c.payload), headers); prefixed != want || bare != want || err != nil {
					t.Errorf("%s: %q against %q: %v, with a header %v, %v",
						c.source, text, c.payload, prefixed, bare, err)
				}
			}
		}
	}
}

func TestKeyWithoutItsSchemaIsUndecided(t *testing.T) {
	d := &schema.Decoder{Find: func(schema.Name) (schema.Compiled, error) {
		return schema.Compiled{}, errors.New("down")
	}}
	headers := []batch.RecordHeader{{Key: []byte(schema.KeyHeader), Value: schema.AppendPrefix(nil, 1)}}
	key := schema.Key{Text: []byte("2")}
	if isMatch, err := key.Match(d, key.Text, headers); isMatch || !schema.IsPending(err) {
		t.Errorf("got %v, %v", isMatch, err)
	}
}

func TestOlderKeyHasTheDefaultsOfTheLatestVersion(t *testing.T) {
	compile := func(id schema.ID, name, more string) schema.Compiled {
		s, err := Compile(&schema.Source{Type: schema.Avro, Text: `{"type":"record","name":"` + name + `","fields":[
			{"name":"in","type":{"type":"record","name":"In","fields":[{"name":"id","type":"int"}` + more + `]}}]}`})
		if err != nil {
			t.Fatal(err)
		}
		return schema.Compiled{Schema: s, ID: id, Type: schema.Avro}
	}
	latest := compile(2, "K", `,{"name":"shop","type":"string","default":"a"}`)
	for _, c := range []struct {
		subject, storedType, shop string
		failure                   error
		want                      bool
	}{
		{"t-key", "K", "a", nil, true}, {"t-K", "K", "a", nil, true}, {"K", "K", "a", nil, true},
		{"t-key", "K", "b", nil, false}, {"t-key", "Other", "a", nil, false},
		{"t-key", "K", "a", errors.New("down"), false},
	} {
		d := &schema.Decoder{
			Find: func(schema.Name) (schema.Compiled, error) { return compile(1, c.storedType, ""), nil },
			FindLatest: func(subject string) (schema.Compiled, error) {
				return map[string]schema.Compiled{c.subject: latest}[subject], c.failure
			},
		}
		key := schema.Key{Text: []byte(`{"in":{"id":1,"shop":"` + c.shop + `"}}`), Topic: "t"}
		got, err := key.Match(d, append(schema.AppendPrefix(nil, 1), 2), nil)
		if got != c.want || schema.IsPending(err) != (c.failure != nil) {
			t.Errorf("%+v: got %v, %v", c, got, err)
		}
	}
}

func TestKeyIsFoundInUnionsAndUnderFormerNames(t *testing.T) {
	record := func(name, fields string) string {
		return `{"type":"record","name":"` + name + `","fields":[` + fields + `]}`
	}
	const id, shop = `{"name":"id","type":"int"}`, `,{"name":"shop","type":"string","default":"a"}`
	order := record("Order", id)
	union := "[" + record("User", id) + "," + order + "]"
	partly := "[" + record("User", id+shop) + "," + order + "]"
	wider := "[" + record("User", id+shop) + "," + record("Order", id+shop) + "]"
	for _, c := range []struct {
		kind                                schema.Type
		older, latest, payload, same, other string
	}{
		{schema.Avro, union, union, "\x02\x02", `{"id":1}`, `{"User":{"id":1}}`},
		{schema.Avro, order, union, "\x02", `{"Order":{"id":1}}`, `{"User":{"id":1}}`},
		{schema.Avro, partly, wider, "\x02\x02", `{"Order":{"id":1,"shop":"a"}}`, `{"id":1,"shop":"b"}`},
		{
			schema.Avro, order, record("Order", `{"name":"number","aliases":["id"],"type":"int"}`),
			"\x02", `{"number":1}`, `{"number":2}`,
		},
		{
			schema.Protobuf, `syntax = "proto3"; message K { int32 id = 1; }`,
			`syntax = "proto3"; message K { int32 user_id = 1; int32 shop = 2; }`,
			"\x00\x08\x2a", `{"userId":42}`, `{"user_id":42,"shop":1}`,
		},
	} {
		compile := func(id schema.ID, text string) (schema.Compiled, error) {
			s, err := Compile(&schema.Source{Type: c.kind, Text: text})
			return schema.Compiled{Schema: s, ID: id, Type: c.kind}, err
		}
		d := &schema.Decoder{
			Find:       func(schema.Name) (schema.Compiled, error) { return compile(1, c.older) },
			FindLatest: func(string) (schema.Compiled, error) { return compile(2, c.latest) },
		}
		for text, want := range map[string]bool{c.same: true, c.other: false} {
			key := schema.Key{Text: []byte(text), Topic: "t"}
			got, err := key.Match(d, append(schema.AppendPrefix(nil, 1), c.payload...), nil)
			if got != want || err != nil {
				t.Errorf("%s in %s: got %v, %v", text, c.older, got, err)
			}
		}
	}
}
