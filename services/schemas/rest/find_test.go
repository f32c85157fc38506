package rest

import (
	"fmt"
	"testing"
)

const asProtobuf = `"schemaType":"PROTOBUF"`

func TestSchemaIsFoundInAnotherForm(t *testing.T) {
	f := newFixture(t, nil)
	f.expect("POST /subjects/id/versions", draft(`{"type":"fixed","name":"a.Id","size":1}`), version(1))
	const reference = `"references":[{"name":"a.Id","subject":"id","version":1}]`
	f.expect("POST /subjects/s/versions", draft(`["a.Id",{"type":"int"}]`, reference), version(1))
	for _, other := range []string{
		draft(`["a.Id","int"]`, reference), draft(`[{"type":"fixed","namespace":"a","name":"Id","size":1},"int"]`),
	} {
		f.expect("POST /subjects/s", other, version(1))
		f.expect("POST /subjects/s/versions", other, version(1))
	}
	f.expect("POST /subjects/s", draft(`[{"type":"fixed","name":"a.Id","size":2},"int"]`), codeSchemaNotFound)
	f.expect("POST /subjects/s", draft(`[`), codeSchemaNotFound)
	f.expect("POST /subjects/s/versions", draft(`[`), codeInvalidSchema)
}

func TestProtobufTextIsServedAndFoundAsDescriptor(t *testing.T) {
	f := newFixture(t, nil)
	f.expect("POST /subjects/one/versions", draft(`message B {}`, asProtobuf), version(1))
	f.expect("POST /subjects/two/versions", draft(`message B { optional int32 n = 1; }`, asProtobuf), version(1))
	refer := func(subject string) string {
		return fmt.Sprintf(`"references":[{"name":"b","subject":%q,"version":1}]`, subject)
	}
	const text = `import "b"; message A { optional B b = 1; }`
	f.expect("POST /subjects/s/versions", draft(text, asProtobuf, refer("one")), version(1))
	f.expect("GET /subjects/s/versions/1/schema", "", text)
	descriptor := f.expect("GET /subjects/s/versions/1?format=serialized", "", `{…"schema":"Cg…"}`).Schema
	f.expect("POST /subjects/s", draft(descriptor, asProtobuf, refer("one")), version(1))
	f.expect("POST /subjects/s", draft(descriptor, asProtobuf, refer("two")), codeSchemaNotFound)
	f.expect("POST /subjects/d/versions", draft(descriptor, asProtobuf, refer("one")), version(1))
	f.expect("GET /subjects/d/versions/1/schema?format=serialized", "", descriptor)
}

func TestSearchForAnotherFormIsBounded(t *testing.T) {
	for _, c := range []struct{ versions, padding int }{{maxCandidates + 1, 1}, {6, maxCandidateBytes/5 - 100}} {
		f := newFixture(t, nil)
		fixed := func(name string, number int) string {
			return draft(fmt.Sprintf(`{"type":"fixed",%s,"size":1,"doc":"%0*d"}`, name, c.padding, number))
		}
		for number := 1; number <= c.versions; number++ {
			f.expect("POST /subjects/s/versions", fixed(`"name":"a.F"`, number), version(number))
		}
		f.expect("POST /subjects/s", fixed(`"name":"a.F"`, 1), version(1))
		f.expect("POST /subjects/s", fixed(`"name":"F","namespace":"a"`, 1), codeSchemaNotFound)
		f.expect("POST /subjects/s", fixed(`"name":"F","namespace":"a"`, 2), version(2))
	}
}
