package avro

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"hash"
	"maps"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
)

// Describe returns a form that covers every attribute, but not how names and simple types are
// written, nor whether a type is defined in a reference. Errors: those of Compile.
func Describe(source *schema.Source) (*schema.Form, error) {
	p, root, err := parseSource(source)
	if err != nil {
		return nil, err
	}
	h := hasher{sha256.New(), p.definitions, map[*node]bool{}}
	h.addType(root, p.tree)
	return &schema.Form{Core: [sha256.Size]byte(h.Sum(nil))}, nil
}

// hasher visits each definition once, where its type is first used.
type hasher struct {
	hash.Hash
	definitions map[*node]any
	seen        map[*node]bool
}

func (h hasher) add(values ...any) { _ = json.NewEncoder(h).Encode(values) } // they come from JSON

// addType takes a type, and the JSON from which it was parsed.
func (h hasher) addType(n *node, tree any) {
	object, _ := tree.(map[string]any)
	switch {
	case h.definitions[n] != nil:
		if of, _ := object["type"].(string); kinds[of] > kindString {
			object = nil // it is the definition
		}
		h.add("named", n.name, omit(object, "type"))
		if !h.seen[n] {
			h.seen[n] = true
			h.addDefinition(n)
		}
	case n.kind == kindUnion:
		h.add(n.name, len(n.branches))
		for i, branch := range n.branches {
			h.addType(branch, tree.([]any)[i])
		}
	case n.kind == kindArray:
		h.add(n.name, omit(object, "type", "items"))
		h.addType(n.items, object["items"])
	case n.kind == kindMap:
		h.add(n.name, omit(object, "type", "values"))
		h.addType(n.items, object["values"])
	default:
		h.add(n.name, omit(object, "type"))
	}
}

func (h hasher) addDefinition(n *node) {
	object := h.definitions[n].(map[string]any)
	namespace, _ := n.splitName()
	var aliases []string
	for alias := range n.aliases {
		aliases = append(aliases, qualify(alias, namespace))
	}
	h.add(omit(object, "name", "namespace", "aliases", "fields"), sortNames(aliases), len(n.fields))
	for i, f := range n.fields {
		written := object["fields"].([]any)[i].(map[string]any)
		attributes := omit(written, "type", "aliases")
		if attributes["order"] == "ascending" {
			delete(attributes, "order")
		}
		if number, ok := f.fallback.(json.Number); ok && (f.kind == kindFloat || f.kind == kindDouble) {
			value, _ := number.Float64()
			attributes["default"] = []any{"number", fmt.Sprint(value)}
		}
		h.add(attributes, sortNames(f.aliases))
		h.addType(f.node, written["type"])
	}
}

func sortNames(names []string) []string { return slices.Compact(slices.Sorted(slices.Values(names))) }

// omit returns the other attributes, and never nil.
func omit(object map[string]any, names ...string) map[string]any {
	others := map[string]any{}
	maps.Copy(others, object)
	for _, name := range names {
		delete(others, name)
	}
	return others
}
