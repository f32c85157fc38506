package jsonschema

import "cmp"

// simplifyAll completes the nodes, once all of them exist.
func (c *converter) simplifyAll() error {
	done := map[*node]bool{}
	for _, n := range c.all {
		if err := c.simplifyNode(n, done); err != nil {
			return err
		}
	}
	for _, n := range c.all {
		if !c.dynamic {
			n.scope = nil
		}
		n.hashShape()
	}
	return c.err
}

// simplifyNode refuses a schema that applies itself to the same value, and gives a node the types
// and the default of its parts. done is false for a node in progress.
func (c *converter) simplifyNode(n *node, done map[*node]bool) error {
	if finished, started := done[n]; n == nil || finished {
		return nil
	} else if started {
		return invalidf("%s refers to itself without descending into a property or an item", shorten(n.location))
	}
	done[n] = false
	for _, child := range n.listInPlace() {
		if err := c.simplifyNode(child, done); err != nil {
			return err
		}
	}
	done[n] = true
	for _, part := range n.allOf {
		n.types &= part.types
		n.fallback = cmp.Or(n.fallback, part.fallback)
	}
	if n.branches != nil {
		n.types = 0
		for _, branch := range n.branches {
			n.types |= branch.types
		}
	}
	if n.unevaluatedProperties != nil {
		return c.replaceUnevaluated(n)
	}
	return nil
}

// replaceUnevaluated turns unevaluatedProperties into additionalProperties of a new part, if the
// evaluated names do not depend on the value. CheckReads can then decide changes.
func (c *converter) replaceUnevaluated(n *node) error {
	parts, err := appendParts(nil, c.budget, n)
	if err != nil {
		return err
	}
	closing, anything, names := c.addNode(), c.addNode(), map[string]*node{}
	for _, part := range parts {
		if part.additional != nil || (part != n && part.unevaluatedProperties != nil) {
			n.unevaluatedProperties = nil // no property is left for it
			return nil
		}
		if part.branches != nil || part.condition != nil || part.dynamicRef != nil || part.dependents.names != nil {
			return nil
		}
		for _, name := range part.properties.names {
			c.fail(c.budget.Spend(2 + len(name)/bytesPerStep))
			names[name] = anything
		}
		for _, p := range part.patterns {
			c.fail(c.budget.Spend(2 + len(p.pattern.text)/bytesPerStep))
			closing.patterns = append(closing.patterns, patternNode{p.pattern, anything})
		}
	}
	closing.properties = sortNodes(names)
	closing.additional, closing.additionalKeyword = n.unevaluatedProperties, "unevaluatedProperties"
	n.allOf, n.unevaluatedProperties = append(n.allOf, closing), nil
	return c.err
}
