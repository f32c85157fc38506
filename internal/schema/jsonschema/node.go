package jsonschema

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"math"
	"slices"

	library "github.com/santhosh-tekuri/jsonschema/v6"

	"github.com/malachilog/malachi/internal/schema"
)

// node is a schema or a subschema, in a form that is the same for all drafts. A nil child allows
// every value. References make cycles, but each cycle descends into an element or a member.
type node struct {
	id       int // unique in its schema
	location string
	// shape is a hash of all keywords, without annotations and the contents of children.
	shape    [sha256.Size]byte
	fallback *any // the keyword default, or nil

	types types
	enums []enum

	// allOf also has the target of $ref, and a node of its own for anyOf and for oneOf.
	allOf, branches            []*node
	union                      string // the keyword of the branches
	not                        *node
	condition, then, otherwise *node
	// dynamicRef is the target of a reference, unless a scope on the way to it has the anchor.
	dynamicRef *node
	anchor     string
	// scope has the dynamic anchors of the enclosing resource as its properties.
	scope *node

	bounds     []bound
	multipleOf *bound

	length  span
	pattern *pattern
	format  *library.Format

	items            span
	prefix           []*node
	rest             *node
	unique           bool
	contains         *node
	containsCount    span
	containsMarks    bool // its matches count as evaluated
	unevaluatedItems *node

	members                span
	required               []string
	requiredIndex          map[string]int
	properties, dependents namedNodes
	patterns               []patternNode
	additional             *node
	additionalKeyword      string
	propertyNames          *node
	unevaluatedProperties  *node
}

// span is the allowed range of a count.
type span struct{ min, max int }

var anyCount = span{0, math.MaxInt}

// enum is the keyword enum or const.
type enum struct {
	keyword string
	values  value // an array
	keys    map[string]bool
}

type namedNodes struct {
	names []string // sorted
	nodes map[string]*node
}

func sortNodes(nodes map[string]*node) namedNodes {
	return namedNodes{slices.Sorted(maps.Keys(nodes)), nodes}
}

func (n namedNodes) list() []*node {
	list := make([]*node, len(n.names))
	for i, name := range n.names {
		list[i] = n.nodes[name]
	}
	return list
}

type patternNode struct {
	pattern *pattern
	node    *node
}

// item returns the schema of an element.
func (n *node) item(index int) *node {
	if index < len(n.prefix) {
		return n.prefix[index]
	}
	return n.rest
}

// appendMemberSchemas appends the schemas that apply to a member, and returns their keyword.
func (n *node) appendMemberSchemas(dst []*node, name string, b *schema.Budget) ([]*node, string, error) {
	if err := b.Spend(1 + len(name)/bytesPerStep); err != nil {
		return nil, "", err
	}
	keyword := ""
	for _, p := range n.patterns {
		if matches, err := p.pattern.match(name, b); err != nil {
			return nil, "", err
		} else if matches {
			dst, keyword = append(dst, p.node), "patternProperties"
		}
	}
	if property := n.properties.nodes[name]; property != nil {
		return append(dst, property), "properties", nil
	}
	if keyword == "" && n.additional != nil {
		return append(dst, n.additional), n.additionalKeyword, nil
	}
	return dst, keyword, nil
}

// listInPlace returns the children that apply to the same value as n. Some are nil.
func (n *node) listInPlace() []*node {
	return slices.Concat([]*node{n.not, n.condition, n.then, n.otherwise}, n.allOf, n.branches, n.dependents.list())
}

// listChildren returns all children, in positions that depend only on the shape. Some are nil.
func (n *node) listChildren() []*node {
	children := slices.Concat(n.listInPlace(), n.prefix, n.properties.list(), []*node{
		n.dynamicRef, n.scope, n.rest, n.contains, n.unevaluatedItems, n.additional, n.propertyNames,
		n.unevaluatedProperties,
	})
	for _, p := range n.patterns {
		children = append(children, p.node)
	}
	return children
}

func (n *node) hashShape() {
	h := sha256.New()
	fmt.Fprintln(h, uint8(n.types), len(n.allOf), len(n.branches), n.union, n.bounds, n.multipleOf, n.length,
		n.items, len(n.prefix), n.unique, n.containsCount, n.containsMarks, n.members)
	fmt.Fprintf(h, "%q %q %q %q", n.anchor, n.required, n.properties.names, n.dependents.names)
	for _, e := range n.enums {
		fmt.Fprintf(h, "enum %q", slices.Sorted(maps.Keys(e.keys)))
	}
	for _, p := range n.patterns {
		fmt.Fprintf(h, "member %q", p.pattern.text)
	}
	if n.pattern != nil {
		fmt.Fprintf(h, "pattern %q", n.pattern.text)
	}
	if n.format != nil {
		fmt.Fprintf(h, "format %q", n.format.Name)
	}
	h.Sum(n.shape[:0])
}

// appendParts appends the nodes, and all that they include through allOf, unless parts has them.
func appendParts(parts []*node, b *schema.Budget, nodes ...*node) (_ []*node, err error) {
	for _, n := range nodes {
		if err := b.Spend(1 + len(parts)/64); err != nil {
			return nil, err
		}
		if n != nil && !slices.Contains(parts, n) {
			if parts, err = appendParts(append(parts, n), b, n.allOf...); err != nil {
				return nil, err
			}
		}
	}
	return parts, nil
}
