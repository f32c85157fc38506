package jsonschema

import (
	"slices"
	"strconv"

	"github.com/malachilog/malachi/internal/schema"
)

// compareKeywords proves the reader's keywords for each type that the writer allows.
func (c *comparer) compareKeywords(reader *node, w written) (err error) {
	if w.types&typeNumber != 0 {
		err = c.compareNumbers(reader, w)
	}
	if w.types&typeString != 0 && err == nil {
		err = compareStrings(reader, w)
	}
	if w.types&typeArray != 0 && err == nil {
		err = c.compareArrays(reader, w)
	}
	if w.types&typeObject != 0 && err == nil {
		err = c.compareObjects(reader, written{typeObject, w.parts})
	}
	return err
}

// findSpan returns the counts that all parts allow.
func (w written) findSpan(of func(part *node) span) span {
	s := anyCount
	for _, part := range w.parts {
		s = span{max(s.min, of(part).min), min(s.max, of(part).max)}
	}
	return s
}

func compareSpans(reader, writer span, suffix string) error {
	switch {
	case reader.min > writer.min:
		return isStricter("min" + suffix)
	case reader.max < writer.max:
		return isStricter("max" + suffix)
	}
	return nil
}

func (c *comparer) compareNumbers(reader *node, w written) error {
	for i := range reader.bounds {
		if !w.has(func(part *node) bool {
			return slices.ContainsFunc(part.bounds, func(b bound) bool { return b.implies(&reader.bounds[i]) })
		}) {
			return isStricter(reader.bounds[i].keyword)
		}
	}
	isMultiple := func(n number) bool {
		ok, _ := n.isMultiple(reader.multipleOf.number, c.budget) // CheckReads reports the limit
		return ok
	}
	if reader.multipleOf == nil || (w.types&typeFraction == 0 && isMultiple(parseNumber("1"))) ||
		w.has(func(part *node) bool { return part.multipleOf != nil && isMultiple(part.multipleOf.number) }) {
		return nil
	}
	return isStricter("multipleOf")
}

func compareStrings(reader *node, w written) error {
	if p := reader.pattern; p != nil &&
		!w.has(func(part *node) bool { return part.pattern != nil && part.pattern.text == p.text }) {
		return cannotDecide("pattern")
	}
	if f := reader.format; f != nil &&
		!w.has(func(part *node) bool { return part.format != nil && part.format.Name == f.Name }) {
		return cannotDecide("format")
	}
	return compareSpans(reader.length, w.findSpan(func(part *node) span { return part.length }), "Length")
}

func (c *comparer) compareArrays(reader *node, w written) error {
	count := w.findSpan(func(part *node) span { return part.items })
	switch {
	case reader.unevaluatedItems != nil:
		return cannotDecide("unevaluatedItems")
	case reader.unique && count.max > 1 && !w.has(func(part *node) bool { return part.unique }):
		return isStricter("uniqueItems")
	case reader.contains != nil && !w.has(func(part *node) bool { return c.impliesContains(reader, part) }):
		return cannotDecide("contains")
	}
	last := len(reader.prefix) // stands for all later elements too
	for _, part := range w.parts {
		last = max(last, len(part.prefix))
	}
	for i := 0; i <= last && i < count.max && reader.item(i) != nil; i++ {
		writers := w.collect(func(part *node) *node { return part.item(i) })
		if err := c.checkChild(reader.item(i), writers, "items"); err != nil && i == last {
			return schema.InField("[*]", err)
		} else if err != nil {
			return schema.InField("["+strconv.Itoa(i)+"]", err)
		}
	}
	return compareSpans(reader.items, count, "Items")
}

func (c *comparer) impliesContains(reader, writer *node) bool {
	switch {
	case writer.contains == nil || compareSpans(reader.containsCount, writer.containsCount, "") != nil:
		return false
	case reader.containsCount.max < anyCount.max: // a wider schema could match too many items
		return c.isUnchanged(reader.contains, writer.contains)
	}
	return c.checkNested(reader.contains, typeAny, writer.contains) == nil
}

// checkChild names the keyword of a reader's child that allows nothing.
func (c *comparer) checkChild(reader *node, writers []*node, keyword string) error {
	err := c.checkNested(reader, typeAny, writers...)
	if err != nil && !isLimit(err) && reader.types == 0 {
		return schema.Mismatchf("the writer allows it, and the reader does not (%s)", keyword)
	}
	return err
}

func (c *comparer) compareObjects(reader *node, w written) error {
	if reader.unevaluatedProperties != nil {
		return cannotDecide("unevaluatedProperties")
	}
	for _, compare := range [...]func(*comparer, *node, written) error{
		(*comparer).compareNamed, (*comparer).compareUnnamed,
		(*comparer).compareRequired, (*comparer).compareDependents,
	} {
		if err := compare(c, reader, w); err != nil {
			return err
		}
	}
	if reader.propertyNames != nil {
		names := w.collect(func(part *node) *node { return part.propertyNames })
		if c.checkNested(reader.propertyNames, typeString, names...) != nil {
			return cannotDecide("propertyNames")
		}
	}
	return compareSpans(reader.members, w.findSpan(func(part *node) span { return part.members }), "Properties")
}

// compareNamed compares the properties that either schema names.
func (c *comparer) compareNamed(reader *node, w written) error {
	owners := []*node{reader}
	if reader.additional != nil || reader.patterns != nil { // otherwise, other names are free
		owners = append(owners, w.parts...)
	}
	for _, owner := range owners {
		for _, name := range owner.properties.names {
			if err := c.compareMember(reader, w, name); err != nil {
				return schema.InField(name, err)
			}
		}
	}
	return nil
}

func (c *comparer) compareMember(reader *node, w written, name string) error {
	readers, keyword, err := reader.appendMemberSchemas(nil, name, c.budget)
	if err != nil {
		return err
	}
	var writers []*node
	for _, part := range w.parts {
		if writers, _, err = part.appendMemberSchemas(writers, name, c.budget); err != nil {
			return err
		}
	}
	for _, r := range readers {
		if err := c.checkChild(r, writers, keyword); err != nil && !isLimit(err) && writers == nil {
			return schema.Mismatchf("the writer's content model is open, so its records can have any value " +
				"here, and the reader restricts it (additionalProperties)")
		} else if err != nil {
			return err
		}
	}
	return nil
}

// compareUnnamed compares the properties that neither schema names. Different patterns are assumed
// to overlap.
func (c *comparer) compareUnnamed(reader *node, w written) error {
	if reader.additional == nil && reader.patterns == nil {
		return nil
	}
	steps := 0
	for _, part := range w.parts {
		steps += 1 + len(part.patterns)
	}
	if err := c.budget.Spend(steps * (1 + len(reader.patterns))); err != nil {
		return err
	}
	for _, p := range reader.patterns {
		if c.checkAlternatives(p.node, w, "patternProperties", func(part *node) []*node {
			if same := part.findPattern(p.pattern); same != nil {
				return []*node{same}
			}
			return part.listUnnamed(&node{})
		}) != nil {
			return schema.InField("[*]", cannotDecide("patternProperties"))
		}
	}
	unnamed := func(part *node) []*node { return part.listUnnamed(reader) }
	return schema.InField("[*]", c.checkAlternatives(reader.additional, w, reader.additionalKeyword, unnamed))
}

func (n *node) findPattern(wanted *pattern) *node {
	for _, p := range n.patterns {
		if p.pattern.text == wanted.text {
			return p.node
		}
	}
	return nil
}

// listUnnamed returns the schemas of which one applies to a property that n does not name, and that
// matches no pattern of other.
func (n *node) listUnnamed(other *node) []*node {
	schemas := []*node{n.additional}
	for _, p := range n.patterns {
		if other.findPattern(p.pattern) == nil {
			schemas = append(schemas, p.node)
		}
	}
	return schemas
}

// checkAlternatives needs one part of the writer for which the reader accepts all alternatives.
func (c *comparer) checkAlternatives(reader *node, w written, keyword string, list func(*node) []*node) error {
	err := c.checkChild(reader, nil, keyword)
	if err != nil && !isLimit(err) {
		err = isStricter(keyword)
	}
	for _, part := range w.parts {
		if err == nil || isLimit(err) {
			break
		}
		if part.additional == nil && part.patterns == nil {
			continue
		}
		for _, writer := range list(part) {
			if err = c.checkChild(reader, []*node{writer}, keyword); err != nil {
				break
			}
		}
	}
	return err
}

func (c *comparer) compareRequired(reader *node, w written) error {
	for _, name := range reader.required {
		if err := c.budget.Spend((1 + len(w.parts)) * (1 + len(name)/bytesPerStep)); err != nil {
			return err
		}
		if property := reader.properties.nodes[name]; property != nil && property.fallback != nil {
			continue
		}
		if !w.has(func(part *node) bool {
			_, required := part.requiredIndex[name]
			return required
		}) {
			return schema.InField(name,
				schema.Mismatchf("the writer can omit it, and the reader has no default (required)"))
		}
	}
	return nil
}

func (c *comparer) compareDependents(reader *node, w written) error {
	for _, name := range reader.dependents.names {
		if err := c.budget.Spend((1 + len(w.parts)) * (len(name) / bytesPerStep)); err != nil {
			return err
		}
		writers := w.collect(func(part *node) *node { return part.dependents.nodes[name] })
		if err := c.checkCases(reader.dependents.nodes[name], w, len(w.parts), writers...); isLimit(err) {
			return err
		} else if err != nil {
			return schema.InField(name, isStricter("dependencies"))
		}
	}
	return nil
}
