package jsonschema

import (
	"errors"
	"slices"
	"strconv"
	"unicode/utf8"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// LimitApplied bounds the stack. A level of a record can pass through several references and
// combinations, so the limit of its depth is not enough.
var LimitApplied = storage.Limit{Name: "applied_schemas", Subject: "chain of subschemas", Unit: "levels", Max: 1000}

// errNoMatch replaces a Mismatch that nobody will read.
var errNoMatch = errors.New("no match")

// evaluator validates values, and stops at the first mismatch.
//
// The argument seen has a flag for each child of the value, which is set when a keyword evaluates
// that child. It is nil unless unevaluatedItems or unevaluatedProperties needs it.
type evaluator struct {
	budget *schema.Budget
	depth  int
	quiet  bool    // a mismatch is errNoMatch
	scopes []*node // outermost first
	key    []byte  // scratch space
}

// enter begins a level, which the caller ends by decrementing depth unless there is an error.
func (e *evaluator) enter(steps int) error {
	if e.depth == LimitApplied.Max {
		return LimitApplied.Exceeded(0)
	}
	if err := e.budget.Spend(steps); err != nil {
		return err
	}
	e.depth++
	return nil
}

// refuse takes arguments from the schema, never from the record.
func (e *evaluator) refuse(keyword, format string, args ...any) error {
	if e.quiet {
		return errNoMatch
	}
	return schema.Mismatchf(format+" ("+keyword+")", args...)
}

func (e *evaluator) check(n *node, v value, seen []bool) error {
	if n == nil {
		return nil
	}
	if err := e.enter(1); err != nil {
		return err
	}
	outer := len(e.scopes)
	if n.scope != nil {
		e.scopes = append(e.scopes, n.scope)
	}
	var err error
	switch kind := v[0].kind; {
	case n.types == 0:
		err = e.refuse("false", "no value is allowed")
	case n.types&kind == 0:
		err = e.refuse("type", "must be %s", n.types)
	case kind == typeArray && n.unevaluatedItems != nil:
		err = e.checkUnevaluated(n, v, seen, "unevaluatedItems", n.unevaluatedItems)
	case kind == typeObject && n.unevaluatedProperties != nil:
		err = e.checkUnevaluated(n, v, seen, "unevaluatedProperties", n.unevaluatedProperties)
	default:
		err = e.checkKeywords(n, v, seen)
	}
	e.depth, e.scopes = e.depth-1, e.scopes[:outer]
	return err
}

// matches returns only the errors of limits. It changes seen only if v matches.
func (e *evaluator) matches(n *node, v value, seen []bool) (bool, error) {
	var own []bool
	if seen != nil {
		if err := e.budget.Spend(len(seen) / bytesPerStep); err != nil {
			return false, err
		}
		own = slices.Clone(seen)
	}
	quiet := e.quiet
	e.quiet = true
	err := e.check(n, v, own)
	e.quiet = quiet
	if err == errNoMatch {
		return false, nil
	}
	copy(seen, own)
	return err == nil, err
}

func (e *evaluator) checkKeywords(n *node, v value, seen []bool) (err error) {
	for i := range n.enums {
		if e.key, err = v.appendKey(e.key[:0], e.budget); err != nil {
			return err
		}
		if !n.enums[i].keys[string(e.key)] {
			return e.refuse(n.enums[i].keyword, "is not an allowed value")
		}
	}
	switch v[0].kind {
	case typeInteger, typeFraction:
		err = e.checkNumber(n, v[0].text)
	case typeString:
		err = e.checkString(n, v[0].text)
	case typeArray:
		err = e.checkArray(n, v, seen)
	case typeObject:
		err = e.checkObject(n, v, seen)
	default:
	}
	if err != nil {
		return err
	}
	return e.checkCombinations(n, v, seen)
}

func (e *evaluator) checkCombinations(n *node, v value, seen []bool) error {
	for _, part := range n.allOf {
		if err := e.check(part, v, seen); err != nil {
			return err
		}
	}
	if n.branches != nil {
		return e.checkUnion(n, v, seen)
	}
	if n.dynamicRef != nil {
		if err := e.checkDynamicRef(n, v, seen); err != nil {
			return err
		}
	}
	if n.not != nil {
		if matches, err := e.matches(n.not, v, nil); err != nil {
			return err
		} else if matches {
			return e.refuse("not", "matches a schema that it must not")
		}
	}
	if n.condition == nil {
		return nil
	}
	switch matches, err := e.matches(n.condition, v, seen); {
	case err != nil:
		return err
	case matches:
		return e.check(n.then, v, seen)
	}
	return e.check(n.otherwise, v, seen)
}

func (e *evaluator) checkUnion(n *node, v value, seen []bool) error {
	if err := e.budget.Spend(len(n.branches) / 16); err != nil {
		return err
	}
	hasType := func(branch *node) bool { return branch.types&v[0].kind != 0 }
	first := slices.IndexFunc(n.branches, hasType) // exists, because n has the types of its branches
	if !slices.ContainsFunc(n.branches[first+1:], hasType) {
		return e.check(n.branches[first], v, seen) // its mismatch is the more precise one
	}
	found := false
	for _, branch := range n.branches[first:] {
		switch matches, err := e.matches(branch, v, seen); {
		case err != nil:
			return err
		case !matches:
		case n.union == "anyOf" && seen == nil:
			return nil
		case n.union == "oneOf" && found:
			return e.refuse(n.union, "matches more than one branch")
		default:
			found = true
		}
	}
	if !found {
		return e.refuse(n.union, "matches no branch")
	}
	return nil
}

func (e *evaluator) checkDynamicRef(n *node, v value, seen []bool) error {
	for _, scope := range e.scopes {
		if err := e.budget.Spend(1 + len(n.anchor)/bytesPerStep); err != nil {
			return err
		}
		if target := scope.properties.nodes[n.anchor]; target != nil {
			return e.check(target, v, seen)
		}
	}
	return e.check(n.dynamicRef, v, seen)
}

func (e *evaluator) checkUnevaluated(n *node, v value, seen []bool, keyword string, rest *node) error {
	if err := e.budget.Spend(int(v[0].count) / 8); err != nil {
		return err
	}
	own := make([]bool, v[0].count)
	if err := e.checkKeywords(n, v, own); err != nil {
		return err
	}
	for i, child := range v.children() {
		mark(seen, i)
		if own[i] {
			continue
		}
		if err := e.checkChild(rest, child, keyword); err != nil && v[0].kind == typeArray {
			return e.inElement(i, err)
		} else if err != nil {
			return schema.InField("[*]", err)
		}
	}
	return nil
}

func mark(seen []bool, index int) {
	if seen != nil {
		seen[index] = true
	}
}

func (e *evaluator) checkChild(n *node, v value, keyword string) error {
	if n.types == 0 {
		return e.refuse(keyword, "is not allowed")
	}
	return e.check(n, v, nil)
}

func (e *evaluator) inElement(index int, err error) error {
	if e.quiet {
		return err
	}
	return schema.InField("["+strconv.Itoa(index)+"]", err)
}

// checkCount takes the end of the keywords' names, such as Items.
func (e *evaluator) checkCount(s span, count int, suffix, unit string) error {
	switch {
	case count < s.min:
		return e.refuse("min"+suffix, "must have at least %d %s", s.min, unit)
	case count > s.max:
		return e.refuse("max"+suffix, "must have at most %d %s", s.max, unit)
	}
	return nil
}

func (e *evaluator) checkNumber(n *node, text string) error {
	if n.bounds == nil && n.multipleOf == nil {
		return nil
	}
	if err := e.budget.Spend(len(text) / bytesPerStep); err != nil {
		return err
	}
	x := parseNumber(text)
	for i := range n.bounds {
		if b := &n.bounds[i]; !b.admits(x) {
			return e.refuse(b.keyword, "is outside the bound of %.50s", b.text)
		}
	}
	if n.multipleOf == nil {
		return nil
	}
	if ok, err := x.isMultiple(n.multipleOf.number, e.budget); ok || err != nil {
		return err
	}
	return e.refuse("multipleOf", "must be a multiple of %.50s", n.multipleOf.text)
}

func (e *evaluator) checkString(n *node, text string) error {
	if n.length != anyCount {
		if err := e.budget.Spend(len(text) / bytesPerStep); err != nil {
			return err
		}
		if err := e.checkCount(n.length, utf8.RuneCountInString(text), "Length", "characters"); err != nil {
			return err
		}
	}
	if n.format != nil {
		if err := e.budget.Spend(4 + len(text)/4); err != nil { // some formats split the text
			return err
		}
		if !hasFormat(n.format, text) {
			return e.refuse("format", "is not a valid %s", n.format.Name)
		}
	}
	if n.pattern == nil {
		return nil
	}
	if matches, err := n.pattern.match(text, e.budget); matches || err != nil {
		return err
	}
	return e.refuse("pattern", "must match %.200s", n.pattern.text)
}

func (e *evaluator) checkArray(n *node, v value, seen []bool) error {
	if err := e.checkCount(n.items, int(v[0].count), "Items", "items"); err != nil {
		return err
	}
	for i, element := range v.children() {
		item := n.item(i)
		if item == nil {
			break
		}
		if err := e.checkChild(item, element, "items"); err != nil {
			return e.inElement(i, err)
		}
		mark(seen, i)
	}
	if n.unique {
		if err := e.checkUnique(v); err != nil {
			return err
		}
	}
	if n.contains == nil {
		return nil
	}
	count := 0
	for i, element := range v.children() {
		if matches, err := e.matches(n.contains, element, nil); err != nil {
			return err
		} else if matches {
			count++
			if n.containsMarks {
				mark(seen, i)
			}
		}
	}
	if count == 0 && n.containsCount.min == 1 {
		return e.refuse("contains", "has no matching item")
	}
	return e.checkCount(n.containsCount, count, "Contains", "matching items")
}

func (e *evaluator) checkUnique(v value) (err error) {
	if err := e.budget.Spend(int(v[0].count)); err != nil {
		return err
	}
	keys := make(map[string]bool, v[0].count)
	for i, element := range v.children() {
		if e.key, err = element.appendKey(e.key[:0], e.budget); err != nil {
			return err
		}
		if keys[string(e.key)] {
			return e.inElement(i, e.refuse("uniqueItems", "repeats an earlier item"))
		}
		keys[string(e.key)] = true
	}
	return nil
}

func (e *evaluator) checkObject(n *node, v value, seen []bool) error {
	if err := e.checkCount(n.members, int(v[0].count), "Properties", "properties"); err != nil {
		return err
	}
	if n.required == nil && n.properties.names == nil && n.patterns == nil && n.additional == nil &&
		n.propertyNames == nil && n.dependents.names == nil {
		return nil
	}
	present := 0
	for i, member := range v.children() {
		if err := e.checkMember(n, member, seen, i); err != nil {
			return err
		}
		if err := e.check(n.dependents.nodes[member[0].name], v, seen); err != nil {
			return err
		}
		if _, required := n.requiredIndex[member[0].name]; required {
			present++
		}
	}
	if present == len(n.required) {
		return nil
	}
	found := make([]bool, present+1) // one of the first present+1 names is missing
	for _, member := range v.children() {
		if i, required := n.requiredIndex[member[0].name]; required && i < len(found) {
			found[i] = true
		}
	}
	return schema.InField(n.required[slices.Index(found, false)], e.refuse("required", "is missing"))
}

func (e *evaluator) checkMember(n *node, member value, seen []bool, index int) error {
	name := member[0].name
	schemas, keyword, err := n.appendMemberSchemas(make([]*node, 0, 2), name, e.budget)
	if err != nil {
		return err
	}
	for _, s := range schemas {
		if err := e.checkChild(s, member, keyword); err != nil {
			if keyword != "properties" {
				name = "[*]" // it is data
			}
			return schema.InField(name, err)
		}
		mark(seen, index)
	}
	if n.propertyNames == nil {
		return nil
	}
	if ok, err := e.matches(n.propertyNames, value{{text: name, size: 1, kind: typeString}}, nil); ok || err != nil {
		return err
	}
	return e.refuse("propertyNames", "has a property whose name is not allowed")
}
