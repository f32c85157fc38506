package provider

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/datasource"
	dataschema "github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/malachilog/malachi/internal/settings"
)

var rewrite = flag.Bool("rewrite", false, "regenerate docs/reference/terraform.md")

// described is an attribute of any kind of schema.
type described interface {
	GetDescription() string
	GetType() attr.Type
	IsRequired() bool
	IsOptional() bool
}

// TestReference checks that docs/reference/terraform.md is up to date.
func TestReference(t *testing.T) {
	const path = "../../docs/reference/terraform.md"
	var out strings.Builder
	out.WriteString("# Terraform provider\n\nAttributes of the [provider](../terraform.md). Sizes, " +
		"durations and times are strings in the CLI's\n" + "syntax, and `off` means unlimited.\n")
	ctx, p := context.Background(), malachi{}

	var configuration provider.SchemaResponse
	p.Schema(ctx, provider.SchemaRequest{}, &configuration)
	section(t, &out, "provider \"malachi\"", configuration.Schema.Description, configuration.Schema.Attributes)
	for _, r := range p.Resources(ctx) {
		var name resource.MetadataResponse
		var s resource.SchemaResponse
		r().Metadata(ctx, resource.MetadataRequest{}, &name)
		r().Schema(ctx, resource.SchemaRequest{}, &s)
		section(t, &out, "resource \""+name.TypeName+"\"", s.Schema.Description, s.Schema.Attributes)
	}
	for _, d := range p.DataSources(ctx) {
		var name datasource.MetadataResponse
		var s datasource.SchemaResponse
		d().Metadata(ctx, datasource.MetadataRequest{}, &name)
		d().Schema(ctx, datasource.SchemaRequest{}, &s)
		all := map[string]described{}
		for name, a := range s.Schema.Attributes {
			all[name] = a
			if l, ok := a.(dataschema.ListNestedAttribute); ok {
				for field, a := range l.NestedObject.Attributes {
					all[name+"[*]."+field] = a
				}
			}
		}
		section(t, &out, "data \""+name.TypeName+"\"", s.Schema.Description, all)
	}

	if *rewrite {
		if err := os.WriteFile(path, []byte(out.String()), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	if got, err := os.ReadFile(path); err != nil || string(got) != out.String() {
		t.Errorf("%s is out of date (%v): go test ./terraform/provider -run TestReference -rewrite", path, err)
	}
}

func section[A described](t *testing.T, out *strings.Builder, title, about string, attributes map[string]A) {
	fmt.Fprintf(out, "\n## %s\n\n%s\n\n| attribute | type | | description |\n| --- | --- | --- | --- |\n", title, about)
	kind := func(name string) int { // required, optional, then computed
		switch a := attributes[name]; {
		case a.IsRequired():
			return 0
		case a.IsOptional():
			return 1
		}
		return 2
	}
	place := func(name string) int { // policy settings keep their display order
		return slices.IndexFunc(settings.All, func(f settings.Setting) bool { return f.Name == name })
	}
	for _, name := range slices.SortedFunc(maps.Keys(attributes), func(a, b string) int {
		return cmp.Or(kind(a)-kind(b), place(a)-place(b), strings.Compare(a, b))
	}) {
		a := attributes[name]
		if a.GetDescription() == "" {
			t.Errorf("%s: %s has no description", title, name)
		}
		fmt.Fprintf(out, "| `%s` | %s | %s | %s |\n",
			name, typeText(a.GetType()), []string{"required", "optional", "read only"}[kind(name)], a.GetDescription())
	}
}

func typeText(t attr.Type) string {
	switch t := t.(type) {
	case types.ListType:
		if _, ok := t.ElemType.(types.ObjectType); ok {
			return "list"
		}
		return "list of " + typeText(t.ElemType) + "s"
	case types.SetType:
		return "set of " + typeText(t.ElemType) + "s"
	case types.MapType:
		return "map of " + typeText(t.ElemType) + "s"
	case types.ObjectType:
		return "object"
	}
	switch t {
	case types.BoolType:
		return "bool"
	case types.Int64Type:
		return "number"
	}
	return "string"
}

func TestDataSourcesExposeEveryField(t *testing.T) {
	omitted := map[string][]string{
		"malachi_cluster": {
			"brokers", "groups", "copies", "redundancy", "health", "next_page_token",
			"level_rises_at", "next_level", "level_postponed_until", // the progress of an upgrade
		},
		// Only the CLI sets the statistics, and the last resize is an event, not a property.
		"malachi_topics": {"stats", "last_automatic_resize"},
	}
	for _, l := range lists {
		fields := l.message.ProtoReflect().Descriptor().Fields()
		for i := range fields.Len() {
			name := string(fields.Get(i).Name())
			if _, ok := l.fields[name]; !ok && !slices.Contains(omitted[l.name], name) {
				t.Errorf("%s lacks %s", l.name, name)
			}
		}
	}
}
