package rest

import (
	"testing"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
)

func TestImportedGUIDFindsItsSchemaAndNoOther(t *testing.T) {
	const guid = "3f0c1a52-7d1e-4b8a-9c55-0e6a2b7d4c11"
	const member = `"guid":"` + guid + `"`
	f := newFixture(t, nil)
	f.expect("PUT /mode", `{"mode":"IMPORT"}`, "…")
	derived := f.expect("POST /subjects/a/versions", draft(`"int"`, `"id":7`), "…").GUID
	before := f.current
	f.expect("POST /subjects/a/versions", draft(`"int"`, `"id":7`, member), "…"+member+"…")
	f.expect("GET /schemas/guids/"+guid, "", `…"id":7,…`)
	f.expect("GET /schemas/guids/"+derived, "", `…"id":7,…`)

	backup, err := registry.NewTable().ApplyEdit(f.current.ToProto())
	if err != nil {
		t.Fatal(err)
	}
	parsed, _ := schema.ParseGUID(guid)
	for _, target := range []*registry.Table{registry.NewTable(), before} {
		merged, _, _ := target.Merge(backup)
		if _, err := merged.FindEntry(schema.Name{GUID: parsed}); err != nil {
			t.Error("after a restore:", err)
		}
	}
	f.expect("DELETE /subjects/a", "", "…")
	f.expect("DELETE /subjects/a?permanent=true", "", "…")
	f.expect("POST /subjects/b/versions", draft(`"long"`, `"id":8`, member), 42205)
}

func TestDescriptorIsServedAsText(t *testing.T) {
	const descriptor = "CgdvLnByb3RvEgF4IhEKAU8SDAoBYRgBIAEoCVIBYWIGcHJvdG8z"
	f := newFixture(t, nil)
	f.expect("POST /subjects/o/versions", draft(descriptor, `"schemaType":"PROTOBUF"`), "…")
	text := f.expect("GET /subjects/o/versions/1", "", "…message O {…").Schema
	f.expect("POST /subjects/o", draft(text, `"schemaType":"PROTOBUF"`), "…"+`"version":1,…`)
	f.expect("GET /subjects/o/versions/1?format=serialized", "", "…"+descriptor+"…")
}

func TestLookaheadRegistersWithAWarning(t *testing.T) {
	const text = `{"not":{"pattern":"^(?!a)"}}`
	f := newFixture(t, nil)
	f.expect("POST /subjects/p/versions", draft(text, `"schemaType":"JSON"`), "…")
	for _, path := range []string{"/subjects/p", "/compatibility/subjects/p/versions"} {
		f.expect("POST "+path+"?warnings=true", draft(text, `"schemaType":"JSON"`), `…"warnings":[…no lookahead…`)
	}
}
