package jsonschema

import (
	"cmp"
	"encoding/json"
	"math"
	"math/big"
	"reflect"
	"slices"
	"strings"

	library "github.com/santhosh-tekuri/jsonschema/v6"

	"github.com/malachilog/malachi/internal/schema"
)

// converter turns the library's schemas into nodes. Its first error sticks.
type converter struct {
	budget    *schema.Budget
	documents map[string]bool
	root      *library.Schema
	// nodes has the converted schemas, and scopes the converted anchors of resources.
	nodes, scopes map[*library.Schema]*node
	all           []*node
	dynamic       bool
	err           error
}

func convert(root *library.Schema, documents map[string]bool, b *schema.Budget) (*compiled, error) {
	c := converter{budget: b, documents: documents, root: root}
	c.nodes, c.scopes = map[*library.Schema]*node{}, map[*library.Schema]*node{}
	n := c.convertSchema(root)
	if c.err != nil {
		return nil, c.err
	}
	if err := c.simplifyAll(); err != nil {
		return nil, err
	}
	return &compiled{root: n, dynamic: c.dynamic, steps: b.Steps()}, nil
}

func (c *converter) fail(err error) { c.err = cmp.Or(c.err, err) }

func (c *converter) addNode() *node {
	c.fail(c.budget.Spend(10))
	n := &node{id: len(c.all), types: typeAny, length: anyCount, items: anyCount, members: anyCount}
	c.all = append(c.all, n)
	return n
}

func (c *converter) convertSchema(from *library.Schema) *node {
	if from == nil || c.nodes[from] != nil {
		return c.nodes[from]
	}
	n := c.addNode()
	c.nodes[from], n.location, n.fallback = n, from.Location, from.Default
	if address, _, _ := strings.Cut(from.Location, "#"); !c.documents[address] {
		c.fail(invalidf("a $ref to the metaschema %.200s is not supported: copy the part that you need", address))
	}
	if c.err != nil {
		return n
	}
	n.scope = c.convertScope(findResource(from))
	if from.Ref != nil {
		n.allOf = []*node{c.convertSchema(from.Ref)}
		if from.DraftVersion < 2019 {
			return n // these drafts ignore the other keywords
		}
	}
	if from.Bool != nil && !*from.Bool {
		n.types = 0
	}
	c.convertCombinations(n, from)
	c.convertDynamicRef(n, from)
	c.convertScalars(n, from)
	c.convertArray(n, from)
	c.convertObject(n, from)
	return n
}

func (c *converter) convertList(from []*library.Schema) []*node {
	nodes := make([]*node, len(from))
	for i, s := range from {
		nodes[i] = c.convertSchema(s)
	}
	return nodes
}

func (c *converter) convertMap(from map[string]*library.Schema) namedNodes {
	nodes := make(map[string]*node, len(from))
	for name, s := range from {
		nodes[name] = c.convertSchema(s)
	}
	return sortNodes(nodes)
}

// convertAny takes a schema, a boolean, a list of required names or nil.
func (c *converter) convertAny(from any) (n *node) {
	switch from := from.(type) {
	case *library.Schema:
		return c.convertSchema(from)
	case bool:
		n = c.addNode()
		if !from {
			n.types = 0
		}
	case []string:
		n = c.addNode()
		n.setRequired(from)
	}
	return n
}

func (c *converter) convertCombinations(n *node, from *library.Schema) {
	n.allOf = append(n.allOf, c.convertList(from.AllOf)...)
	addUnion := func(keyword string, branches []*library.Schema) {
		if len(branches) > 0 {
			union := c.addNode()
			union.location, union.union, union.branches = n.location, keyword, c.convertList(branches)
			n.allOf = append(n.allOf, union)
		}
	}
	addUnion("anyOf", from.AnyOf)
	addUnion("oneOf", from.OneOf)
	n.not, n.condition = c.convertSchema(from.Not), c.convertSchema(from.If)
	n.then, n.otherwise = c.convertSchema(from.Then), c.convertSchema(from.Else)
}

// recursiveAnchor is the name of $recursiveAnchor among the dynamic anchors.
const recursiveAnchor = "$recursiveAnchor"

func (c *converter) convertDynamicRef(n *node, from *library.Schema) {
	target, anchor := from.RecursiveRef, ""
	if ref := from.DynamicRef; ref != nil {
		if target = ref.Ref; target.DynamicAnchor == ref.Anchor {
			anchor = ref.Anchor
		}
	} else if target != nil && target.RecursiveAnchor {
		anchor = recursiveAnchor
	}
	if anchor != "" {
		outermost := findAnchor(c.root, anchor)
		if outermost == nil {
			c.dynamic, n.dynamicRef, n.anchor = true, c.convertSchema(target), anchor
			return
		}
		target = outermost // the root is the first scope on every path
	}
	if target != nil {
		n.allOf = append(n.allOf, c.convertSchema(target))
	}
}

func (c *converter) convertScope(resource *library.Schema) *node {
	anchors := readField(resource, "dynamicAnchors")
	if resource == c.root || c.scopes[resource] != nil || (anchors.Len() == 0 && !resource.RecursiveAnchor) {
		return c.scopes[resource]
	}
	scope, targets := c.addNode(), map[string]*library.Schema{}
	for name := range anchors.Seq() {
		targets[name.String()] = findAnchor(resource, name.String())
	}
	if resource.RecursiveAnchor {
		targets[recursiveAnchor] = resource
	}
	c.scopes[resource] = scope
	scope.properties = c.convertMap(targets)
	return scope
}

// readField reads the two fields that dynamic references need, and the library does not export.
func readField(s *library.Schema, name string) reflect.Value {
	return reflect.ValueOf(s).Elem().FieldByName(name)
}

func findResource(s *library.Schema) *library.Schema {
	return (*library.Schema)(readField(s, "resource").UnsafePointer())
}

func findAnchor(resource *library.Schema, name string) *library.Schema {
	if name == recursiveAnchor && resource.RecursiveAnchor {
		return resource
	}
	if target := readField(resource, "dynamicAnchors").MapIndex(reflect.ValueOf(name)); target.IsValid() {
		return (*library.Schema)(target.UnsafePointer())
	}
	return nil
}

func (c *converter) convertScalars(n *node, from *library.Schema) {
	if from.Types != nil {
		n.types = 0
		for _, name := range from.Types.ToStrings() {
			n.types |= typesByName[name]
		}
	}
	if from.Const != nil {
		c.fail(n.addEnum("const", []any{*from.Const}, c.budget))
	}
	if from.Enum != nil {
		c.fail(n.addEnum("enum", from.Enum.Values, c.budget))
	}
	for _, b := range []*bound{
		convertBound("minimum", from.Minimum, 1), convertBound("exclusiveMinimum", from.ExclusiveMinimum, 1),
		convertBound("maximum", from.Maximum, -1), convertBound("exclusiveMaximum", from.ExclusiveMaximum, -1),
	} {
		if b != nil {
			n.bounds = append(n.bounds, *b)
		}
	}
	if n.multipleOf = convertBound("multipleOf", from.MultipleOf, 0); n.multipleOf != nil && n.multipleOf.sign <= 0 {
		c.fail(invalidf("%s: multipleOf must be positive", shorten(n.location))) // a metaschema can allow it
	}
	n.length = convertSpan(anyCount, from.MinLength, from.MaxLength)
	n.pattern, _ = from.Pattern.(*pattern)
	if from.Format != nil && from.Format.Name != "regex" { // that would compile a part of a record
		n.format = from.Format
	}
}

func (n *node) addEnum(keyword string, values []any, b *schema.Budget) error {
	text, _ := json.Marshal(values) // they came from JSON
	list, err := parseValue(text, b)
	if err != nil {
		return err
	}
	keys := make(map[string]bool, len(values))
	for _, v := range list.children() {
		key, err := v.appendKey(nil, b)
		if err != nil {
			return err
		}
		keys[string(key)] = true
	}
	n.enums = append(n.enums, enum{keyword, list, keys})
	return nil
}

func convertBound(keyword string, from *big.Rat, side int) *bound {
	if from == nil {
		return nil
	}
	places, _ := from.FloatPrec()
	text := from.FloatString(places)
	return &bound{parseNumber(text), keyword, text, side, strings.HasPrefix(keyword, "exclusive")}
}

func convertSpan(s span, least, most *int) span {
	if least != nil {
		s.min = int(min(uint(*least), math.MaxInt)) // saturateCounts skips a $ref into data
	}
	if most != nil {
		s.max = int(min(uint(*most), math.MaxInt))
	}
	return s
}

func (c *converter) convertArray(n *node, from *library.Schema) {
	n.items, n.unique = convertSpan(anyCount, from.MinItems, from.MaxItems), from.UniqueItems
	switch items := from.Items.(type) {
	case *library.Schema:
		n.rest = c.convertSchema(items)
	case []*library.Schema:
		n.prefix, n.rest = c.convertList(items), c.convertAny(from.AdditionalItems)
	default:
		n.prefix, n.rest = c.convertList(from.PrefixItems), c.convertSchema(from.Items2020)
	}
	if n.contains = c.convertSchema(from.Contains); n.contains != nil {
		n.containsCount = convertSpan(span{1, math.MaxInt}, from.MinContains, from.MaxContains)
		n.containsMarks = from.DraftVersion >= 2020
	}
	n.unevaluatedItems = c.convertSchema(from.UnevaluatedItems)
}

func (c *converter) convertObject(n *node, from *library.Schema) {
	n.members = convertSpan(anyCount, from.MinProperties, from.MaxProperties)
	n.setRequired(from.Required)
	n.properties, n.propertyNames = c.convertMap(from.Properties), c.convertSchema(from.PropertyNames)
	n.additional, n.additionalKeyword = c.convertAny(from.AdditionalProperties), "additionalProperties"
	n.unevaluatedProperties = c.convertSchema(from.UnevaluatedProperties)
	for p, s := range from.PatternProperties {
		n.patterns = append(n.patterns, patternNode{p.(*pattern), c.convertSchema(s)})
	}
	slices.SortFunc(n.patterns, func(a, b patternNode) int { return strings.Compare(a.pattern.text, b.pattern.text) })

	dependents := map[string]*node{}
	addDependent := func(name string, from any) {
		if dependents[name] == nil {
			dependents[name] = c.addNode()
			dependents[name].location = n.location
		}
		dependents[name].allOf = append(dependents[name].allOf, c.convertAny(from))
	}
	for name, dependent := range from.Dependencies {
		addDependent(name, dependent)
	}
	for name, dependent := range from.DependentRequired {
		addDependent(name, dependent)
	}
	for name, dependent := range from.DependentSchemas {
		addDependent(name, dependent)
	}
	n.dependents = sortNodes(dependents)
}

func (n *node) setRequired(names []string) {
	n.required = slices.Compact(slices.Sorted(slices.Values(names)))
	n.requiredIndex = make(map[string]int, len(names))
	for i, name := range n.required {
		n.requiredIndex[name] = i
	}
}
