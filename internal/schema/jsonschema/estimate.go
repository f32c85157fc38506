package jsonschema

import (
	"encoding/json"
	"net/url"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
)

// estimate bounds the steps that the library takes to compile some documents. It cannot tell
// schemas from data, and assumes the worse. The weights were measured.
type estimate struct {
	steps int64
	// schemas counts the objects and booleans, and identifiers those with an ID or an anchor.
	schemas, identifiers int64
	// byName has the schemas that the library may first see through a $ref, by the last part of
	// their path. targets has the last parts of the references.
	byName  map[string]subtrees
	targets map[string]bool
	// respelled counts indexes such as 01 in references. The library recompiles each spelling.
	respelled int64
	// hasDefs is set if the draft of the current document knows the keyword $defs.
	hasDefs bool
}

type subtrees struct{ count, steps int64 }

// position is the place of a value in a document.
type position struct {
	name, parent string
	// length is that of the path, with the document's URL and the IDs on the way.
	depth, length int64
}

func (p position) child(name string) position {
	length := len(url.PathEscape(name)) + strings.Count(name, "~")
	return position{name, p.name, p.depth + 1, p.length + 1 + int64(length)}
}

func (e *estimate) total() int {
	// The library finds schemas and IDs by linear search.
	steps := e.steps + e.schemas*e.schemas/100 + e.schemas*e.identifiers/8
	for name := range e.targets { // for each, it copies its index and checks the target again
		steps += e.byName[name].count*(e.schemas/4+4*e.identifiers) + e.byName[name].steps
	}
	limit := int64(schema.LimitSteps.Max) + 1
	return int(min(min(steps, limit)*(1+e.respelled)*(1+e.respelled), limit))
}

// addDocument also applies the limits of numbers.
func (e *estimate) addDocument(address string, document any) error {
	root, _ := document.(map[string]any)
	draft, _ := root["$schema"].(string)
	e.hasDefs = strings.HasPrefix(draft, "https://json-schema.org/draft/20")
	return e.addValue(document, position{length: int64(len(address))})
}

func (e *estimate) addValue(v any, at position) (err error) {
	before := e.steps
	e.steps += 30 + (at.depth+8)*(at.length+100)/100 // its path is rebuilt, part by part
	switch v := v.(type) {
	case json.Number:
		_, exponent := cutExponent(string(v))
		e.steps += int64(50 + len(v) + max(exponent, -exponent)/2)
		return checkNumber(string(v))
	case []any:
		return e.addArray(v, at)
	case map[string]any:
		err = e.addObject(v, at)
	case bool:
	default:
		return nil
	}
	e.schemas++
	if at.depth != 2 || (at.parent != "definitions" && (at.parent != "$defs" || !e.hasDefs)) {
		e.byName[at.name] = subtrees{e.byName[at.name].count + 1, e.byName[at.name].steps + e.steps - before}
	}
	return err
}

func (e *estimate) addObject(object map[string]any, at position) error {
	for _, keyword := range []string{"id", "$id", "$anchor", "$dynamicAnchor"} {
		if id, ok := object[keyword].(string); ok && !strings.HasPrefix(id, "#/") {
			e.identifiers++
			at.length += int64(len(url.PathEscape(id)))
		}
	}
	for _, keyword := range []string{"$ref", "$dynamicRef", "$recursiveRef"} {
		ref, _ := object[keyword].(string)
		_, fragment, _ := strings.Cut(ref, "#")
		if pointer, _ := url.PathUnescape(fragment); strings.HasPrefix(pointer, "/") {
			name := pointer[strings.LastIndexByte(pointer, '/')+1:]
			e.targets[strings.ReplaceAll(strings.ReplaceAll(name, "~1", "/"), "~0", "~")] = true
			for part := range strings.SplitSeq(pointer, "/") {
				if index, err := strconv.Atoi(part); err == nil && part != strconv.Itoa(index) {
					e.respelled++
				}
			}
		}
	}
	for name, member := range object {
		if err := e.addValue(member, at.child(name)); err != nil {
			return err
		}
	}
	return nil
}

func (e *estimate) addArray(array []any, at position) error {
	isSet := at.name == "enum" || at.name == "required" || at.name == "type"
	before, containers := e.steps, int64(0)
	for i, element := range array {
		switch element.(type) {
		case string:
			if isSet { // it is no schema
				e.steps += 4 + at.depth/2
				continue
			}
		case []any, map[string]any:
			containers++
		}
		if err := e.addValue(element, at.child(strconv.Itoa(i))); err != nil {
			return err
		}
	}
	if isSet || at.parent == "dependencies" || at.parent == "dependentRequired" {
		// Their hashes can collide, and the library then compares all pairs.
		e.steps += containers * min(e.steps-before, int64(schema.LimitSteps.Max)) / 8
	}
	return nil
}
