package provider

import (
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

const idField, noteField = `{"name": "id", "type": "long"}`, `{"name": "note", "type": "string", "default": ""}`

// requiredField has no default, so adding it is forward compatible, but not backward.
const requiredField = `{"name": "total", "type": "int"}`

func orderSchema(fields ...string) string {
	return `{"type": "record", "name": "Order", "fields": [` + strings.Join(fields, ", ") + `]}`
}

func orderResource(settings, text string) string {
	return fmt.Sprintf(`
resource "malachi_schema" "orders" {
  subject = "orders-value"
  schema  = %q
  %s
}
output "version" {
  value = malachi_schema.orders.version
}`, text, settings)
}

func (w *workspace) refuses(hcl string, texts ...string) {
	w.Helper()
	w.configure(hcl)
	w.wants(w.plan(failed), texts...)
}

func TestSchemaPlanFailsUnlessCompatibleAtItsLevel(t *testing.T) {
	w, _ := start(t)
	w.refuses(orderResource("", `{"type": "struct"}`), "cannot take this schema", "struct")
	w.wants(w.apply(orderResource("", orderSchema(idField))), "version = 1")
	w.configure(orderResource("", strings.ReplaceAll(orderSchema(idField), " ", "\n  ")))
	w.plan(nothing)

	grown := orderSchema(idField, requiredField)
	w.refuses(orderResource("", grown), "cannot read the records of version 1", "total")
	w.wants(w.apply(orderResource(`compatibility = "FORWARD"`, grown)), "version = 2")

	// The current level would accept each of these.
	wider := orderSchema(idField, requiredField, `{"name": "tax", "type": "int"}`)
	w.refuses(orderResource("", wider), "under BACKWARD, the schema cannot read the records of version 2", "tax")
	w.refuses(orderResource(`compatibility = "FULL_TRANSITIVE"`, orderSchema(idField, requiredField, noteField)),
		"records of version 1")
	w.refuses(orderResource(`compatibility = "NONE"`, "{"), "cannot take this schema")
	w.wants(w.apply(orderResource(`compatibility = "NONE"`, `"string"`)), "version = 3")
}

func TestSchemaEditThatCreatesNoVersionIsApplied(t *testing.T) {
	w, _ := start(t)
	config := func(money, order string) string {
		return fmt.Sprintf(`
resource "malachi_schema" "money" {
  subject = "money"
  type    = "PROTOBUF"
  schema  = %q
}
resource "malachi_schema" "order" {
  subject    = "order"
  type       = "PROTOBUF"
  schema     = %q
  references = [{ name = "money", subject = "money", version = malachi_schema.money.version }]
}
output "versions" {
  value = "${malachi_schema.money.version} and ${malachi_schema.order.version}"
}`, `syntax = "proto3"; `+money, `syntax = "proto3"; import "money"; `+order)
	}
	const money, order = "message Money { int64 cents = 1; }", "message Order { Money total = 1; }"
	w.wants(w.apply(config(money, order)), `"1 and 1"`)
	// The plan does not know the reference yet, whereas the apply finds that it has not changed.
	w.wants(w.apply(config(money+" // in euros", strings.ReplaceAll(order, " ", "\n"))), `"1 and 1"`)

	w.wants(w.apply(config(money+" message Rate {}", order)), `"2 and 2"`)
	w.refuses(config(money, order), "it is version 1 already")
	w.wants(w.apply(config(money+" message Rate {} // again", order)), `"2 and 2"`)
}

func TestSchemaInAnotherFormKeepsItsVersion(t *testing.T) {
	w, _ := start(t)
	w.apply(orderResource("", orderSchema(idField)))
	w.wants(w.apply(orderResource("", orderSchema(`{"type": "long", "name": "id"}`))), "0 changed", "version = 1")
	w.wants(w.apply(orderResource("", orderSchema(`{"name": "id", "type": {"type": "long"}}`))),
		"1 changed", "version = 1")
}

func TestSchemaDetectsDriftImportsAndSoftDeletes(t *testing.T) {
	w, _ := start(t)
	ctx, r := t.Context(), schemaclient.New(http.DefaultClient, w.server+"/registry")
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	config := orderResource(`compatibility = "FULL"`, orderSchema(idField))
	w.apply(config)
	check(r.Register(ctx, "orders-value", schemaclient.Schema{Text: orderSchema(idField, noteField)}))
	w.wants(w.plan(nothing), "has version 2, which is later than the configured 1")

	check(r.Delete(ctx, "orders-value", 1, false))
	check(nil, r.SetCompatibility(ctx, "orders-value", "NONE"))
	w.wants(w.apply(config), `"NONE" -> "FULL"`, "version = 3")

	w.terraform(0, "state", "rm", "malachi_schema.orders")
	w.wants(w.plan(failed), `subject "orders-value" already exists: import it`)
	w.terraform(0, "import", "malachi_schema.orders", "orders-value")
	w.plan(nothing) // although the registry has compacted the text

	w.wants(w.terraform(0, "apply", "-no-color", "-auto-approve", "-replace=malachi_schema.orders"), "version = 4")
	w.wants(w.terraform(0, "destroy", "-no-color", "-auto-approve"), "1 destroyed")
	if left, err := r.ListSubjects(ctx, false); err != nil || len(left) > 0 {
		t.Errorf("after the destroy: %v, %v", left, err)
	}
	check(r.GetVersion(ctx, "orders-value", 4, true))
}

func TestSchemaWithUnknownReferenceIsCheckedByTheApply(t *testing.T) {
	w, s := startEnforcing(t)
	t.Setenv("MALACHI_KEY", s.CreateUser(t, "shop", &v1.Grants{Subject: []string{"shop/*"}}))
	config := func(money, level, total string) string {
		return fmt.Sprintf(`
resource "malachi_schema" "money" {
  subject = "shop/money.proto"
  type    = "PROTOBUF"
  schema  = "syntax = \"proto3\"; message Money { %s }"
}
resource "malachi_schema" "orders" {
  subject       = "shop/orders"
  type          = "PROTOBUF"
  schema        = "syntax = \"proto3\"; import \"money.proto\"; message Order { %s total = 1; }"
  compatibility = %s
  references = [
    { name = "money.proto", subject = malachi_schema.money.subject, version = malachi_schema.money.version },
  ]
}`, money, total, level)
	}
	w.wants(w.apply(config("int64 cents = 1;", "null", "Money")), "2 added")
	w.refuses(config("int64 cents = 1;", `"FULL"`, "double"), "under FULL", "total")

	const money = "int64 cents = 1; string currency = 2;"
	w.configure(config(money, "null", "double"))
	w.wants(w.terraform(failed, "apply", "-no-color", "-auto-approve"),
		"only the apply checks its compatibility", "cannot read the records of version 1")
	w.wants(w.apply(config(money, "null", "Money")), "1 changed")
	w.wants(w.terraform(0, "destroy", "-no-color", "-auto-approve"), "2 destroyed")
}

func TestDocumentedSchemaAppliesAndOverridesAreNoDrift(t *testing.T) {
	w, c := start(t)
	page, err := os.ReadFile("../../docs/terraform.md")
	if err != nil {
		t.Fatal(err)
	}
	_, example, _ := strings.Cut(string(page), "## Schemas")
	_, example, _ = strings.Cut(example, "```terraform\n")
	example, _, _ = strings.Cut(example, "```")
	example += `
resource "malachi_topic" "orders" {
  name   = "orders"
  policy = malachi_storage_policy.checked.name
}
`
	w.file("order.avsc", orderSchema(idField)+"\n")
	w.wants(w.apply(example), "3 added")
	if _, err := c.Admin().UpdateTopic(t.Context(), &v1.UpdateTopicRequest{Name: "orders", Overrides: map[string]string{
		"confluent.key.schema.validation": "true", "confluent.value.schema.validation": "false",
	}}); err != nil {
		t.Fatal(err)
	}
	w.wants(w.apply(strings.Replace(example, "validate_values", "validate_keys", 1)+`
data "malachi_topics" "all" {}
output "overrides" {
  value = data.malachi_topics.all.topics[0].overrides
}`), "0 added, 1 changed", "+ validate_keys = true", "- validate_values = true",
		`"confluent.key.schema.validation" = "true"`, `"confluent.value.schema.validation" = "false"`)
}

func TestOnlyWhitespaceIsNoChangeOfSchema(t *testing.T) {
	for _, c := range []struct {
		schemaType, a, b string
		same             bool
	}{
		{"AVRO", `{"a": 1, "b": [2]}`, "\ufeff{\"b\":[2],\n\"a\":1}", true},
		{"JSON", `{"const": 9007199254740993}`, `{"const": 9007199254740992}`, false},
		{"JSON", `{"const": "a b"}`, `{"const": "ab"}`, false},
		{"PROTOBUF", "message A{int32 a=1;} // a  b\r\n", "message A {\n  int32 a = 1;\n}\n// a b", true},
		{"PROTOBUF", `option a = "b c";`, `option a = "b  c";`, false},
		{"PROTOBUF", "// a\nmessage A {}", "// a message A {}", false},
	} {
		if isSameText(c.schemaType, c.a, c.b) != c.same {
			t.Errorf("%q and %q: want the same: %t", c.a, c.b, c.same)
		}
	}
}
