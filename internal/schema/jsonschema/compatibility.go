package jsonschema

import (
	"cmp"
	"encoding/binary"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
)

// CheckReads implements schema.Schema. It tries to prove that every value that is valid for the
// writer is valid for the reader, and otherwise names the keyword for which it has no proof.
//
// Two of Confluent's rules are not sound, and are followed nevertheless:
//   - The reader can require a property for which it has a default.
//   - A value that matches one branch of the reader's oneOf is assumed to match no other.
func (c *compiled) CheckReads(writer schema.Schema, b *schema.Budget) error {
	w, ok := writer.(*compiled)
	if !ok {
		return schema.ErrOtherType
	}
	compare := comparer{evaluator: evaluator{budget: b}, unchanged: map[pair]bool{}, results: map[goal]error{}}
	var err error
	switch {
	case !c.dynamic && !w.dynamic:
		err = compare.checkNested(c.root, typeAny, w.root)
	case !compare.isUnchanged(c.root, w.root):
		err = cannotDecide("$dynamicRef or $recursiveRef")
	}
	return cmp.Or(b.Spend(0), err) // an attempt at a proof can have hidden that the budget is spent
}

func cannotDecide(keyword string) error {
	return schema.Mismatchf("the reader may refuse values of the writer: the change cannot be decided (%s)", keyword)
}

func isStricter(keyword string) error {
	return schema.Mismatchf("the reader is stricter than the writer (%s)", keyword)
}

// written describes values of the writer: they have one of the types, and are valid for all parts.
type written struct {
	types types
	parts []*node
}

func (w written) has(fact func(part *node) bool) bool { return slices.ContainsFunc(w.parts, fact) }

// collect returns a child of each part.
func (w written) collect(child func(part *node) *node) []*node {
	children := make([]*node, len(w.parts))
	for i, part := range w.parts {
		children[i] = child(part)
	}
	return children
}

// goal is a comparison. parts has the IDs of the writer's nodes.
type goal struct {
	reader *node
	types  types
	parts  string
}

type comparer struct {
	evaluator
	unchanged map[pair]bool
	// results has nil for a goal from when its comparison starts. That ends recursion, and is sound
	// because a goal recurs only for a smaller value.
	results map[goal]error
	assumed []goal // those with nil, in order
}

// narrow adds schemas that the values are known to be valid for.
func (c *comparer) narrow(w written, nodes ...*node) (_ written, err error) {
	if err := c.budget.Spend(len(w.parts) / 4); err != nil {
		return w, err
	}
	w.parts, err = appendParts(slices.Clip(w.parts), c.budget, nodes...)
	for _, part := range w.parts {
		w.types &= part.types
	}
	return w, err
}

// checkNested compares the schemas of a member, an element or the whole record, once.
func (c *comparer) checkNested(reader *node, t types, writers ...*node) error {
	w, err := c.narrow(written{types: t}, writers...)
	if err != nil || reader == nil {
		return err
	}
	var ids []byte
	for _, part := range w.parts {
		ids = binary.AppendUvarint(ids, uint64(part.id))
	}
	g := goal{reader, w.types, string(ids)}
	if err, known := c.results[g]; known {
		return err
	}
	before := len(c.assumed)
	c.results[g], c.assumed = nil, append(c.assumed, g)
	if err = c.checkCases(reader, w, 0); err != nil {
		for _, later := range c.assumed[before:] { // they can rest on the one that has failed
			delete(c.results, later)
		}
		c.results[g], c.assumed = err, c.assumed[:before]
	}
	return err
}

// checkCases compares the branches of the writer's unions one by one, if the rest of the writer is
// not enough. The unions among the parts before start have their branch already.
func (c *comparer) checkCases(reader *node, w written, start int, more ...*node) error {
	w, err := c.narrow(w, more...)
	if err != nil {
		return err
	}
	err = c.checkNode(reader, w)
	next := slices.IndexFunc(w.parts[start:], func(part *node) bool { return part.branches != nil })
	if err == nil || isLimit(err) || next < 0 {
		return err
	}
	if err := c.enter(1); err != nil {
		return err
	}
	defer func() { c.depth-- }()
	for _, branch := range w.parts[start+next].branches {
		if err := c.checkCases(reader, w, start+next+1, branch); err != nil {
			return err
		}
	}
	return nil
}

func (c *comparer) checkNode(reader *node, w written) error {
	if reader == nil || w.types == 0 {
		return nil
	}
	if err := c.enter(3 + len(w.parts)); err != nil {
		return err
	}
	defer func() { c.depth-- }()
	if w.has(func(part *node) bool { return c.isUnchanged(reader, part) }) {
		return nil
	}
	for _, part := range w.parts {
		if part.enums != nil {
			return c.checkValues(reader, w, &part.enums[0])
		}
	}
	switch extra := w.types &^ reader.types; {
	case reader.types == 0:
		return schema.Mismatchf("the writer allows it, and the reader does not")
	case extra != 0:
		return schema.Mismatchf("the writer allows %s, and the reader only %s (type)", extra, reader.types)
	case reader.enums != nil && w.types&^(typeNull|typeBoolean) == 0:
		return c.checkValues(reader, w, &literals)
	case reader.enums != nil:
		return isStricter(reader.enums[0].keyword)
	}
	if err := c.compareKeywords(reader, w); err != nil {
		return err
	}
	return c.compareCombinations(reader, w)
}

// literals has all values of the types null and boolean.
var literals = enum{keyword: "type", values: value{
	{kind: typeArray, size: 4, count: 3}, {kind: typeNull, size: 1, text: "null"},
	{kind: typeBoolean, size: 1, text: "true"}, {kind: typeBoolean, size: 1, text: "false"},
}}

// checkValues validates each value of a writer that lists them.
func (c *comparer) checkValues(reader *node, w written, e *enum) error {
	for i, v := range e.values.children() {
		if err := c.budget.Spend(1); err != nil {
			return err
		}
		if w.types&v[0].kind == 0 {
			continue
		}
		if ok, err := c.matches(reader, v, nil); err != nil {
			return err
		} else if ok {
			continue
		}
		if w.has(func(part *node) bool {
			ok, err := c.matches(part, v, nil)
			return !ok && err == nil
		}) {
			continue // the writer refuses it too
		}
		reason := c.check(reader, v, nil)
		return schema.Mismatchf("the reader refuses value %d of the writer's %s: %s", i+1, e.keyword, reason)
	}
	return nil
}

func (c *comparer) compareCombinations(reader *node, w written) error {
	for _, part := range reader.allOf {
		if err := c.checkNode(part, w); err != nil {
			return err
		}
	}
	for t := typeNull; reader.branches != nil && t <= typeObject; t <<= 1 {
		if w.types&t != 0 {
			if err := c.findBranch(reader, written{t, w.parts}); err != nil {
				return err
			}
		}
	}
	if reader.not != nil && reader.not.types&w.types != 0 && !w.has(func(part *node) bool {
		return part.not != nil && c.checkCases(part.not, written{types: w.types}, 0, reader.not) == nil
	}) {
		return cannotDecide("not")
	}
	if reader.condition != nil {
		return c.compareCondition(reader, w)
	}
	return nil
}

// findBranch takes values of one type.
func (c *comparer) findBranch(reader *node, w written) (err error) {
	if err := c.budget.Spend(len(reader.branches) / 16); err != nil {
		return err
	}
	candidates := 0
	for _, branch := range reader.branches {
		if branch.types&w.types == 0 {
			continue
		}
		if err = c.checkNode(branch, w); err == nil || isLimit(err) {
			return err
		}
		candidates++
	}
	if candidates == 1 {
		return err
	}
	return schema.Mismatchf("no branch of the reader accepts each %s of the writer (%s)", w.types, reader.union)
}

// compareCondition needs the writer to have the same condition, or to fit both outcomes.
func (c *comparer) compareCondition(reader *node, w written) error {
	same := written{}
	for _, part := range w.parts {
		if part.condition != nil && c.isUnchanged(reader.condition, part.condition) {
			same.parts = append(same.parts, part)
		}
	}
	err := c.checkCases(reader.then, w, len(w.parts), same.collect(func(p *node) *node { return p.then })...)
	if err == nil {
		err = c.checkCases(
			reader.otherwise,
			w,
			len(w.parts),
			same.collect(func(p *node) *node { return p.otherwise })...)
	}
	if err != nil && !isLimit(err) && same.parts == nil {
		return cannotDecide("if")
	}
	return err
}
