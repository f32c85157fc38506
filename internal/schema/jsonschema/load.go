package jsonschema

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/url"
	"slices"
	"strconv"
	"strings"

	library "github.com/santhosh-tekuri/jsonschema/v6"

	"github.com/malachilog/malachi/internal/schema"
)

// rootURL is the address of the schema's text, and the base of the names of its references.
const rootURL = "schema:///"

// loader gives the documents of a Source to the library.
type loader struct {
	budget    *schema.Budget
	documents map[string]bool // by URL
	patterns  map[string]*pattern
	// patternErr is the first error of a pattern, which the library would bury in its own.
	patternErr error
}

func (l *loader) load(source *schema.Source) (*library.Schema, error) {
	c := library.NewCompiler()
	c.DefaultDraft(library.Draft7)
	c.UseLoader(library.SchemeURLLoader{}) // loads nothing, whereas the default opens files
	c.UseRegexpEngine(l.findPattern)
	for _, r := range source.References {
		l.documents[resolveName(r.Name)] = true
	}
	l.documents[rootURL] = true
	cost := estimate{byName: map[string]subtrees{}, targets: map[string]bool{}}
	if err := l.addDocument(c, &cost, rootURL, source.Text); err != nil {
		return nil, err
	}
	for _, r := range source.References {
		if err := l.addDocument(c, &cost, resolveName(r.Name), r.Text); err != nil {
			return nil, fmt.Errorf("reference %.200s: %w", r.Name, err)
		}
	}
	if err := l.budget.Spend(cost.total()); err != nil {
		return nil, fmt.Errorf("the schema is too complex to compile: %w", err)
	}
	root, err := c.Compile(rootURL)
	if err != nil {
		return nil, cmp.Or(l.patternErr, describeFailure(err))
	}
	return root, nil
}

// resolveName returns the URL of a reference, or "" if it has none. The library would trust a
// document of json-schema.org without checking it.
func resolveName(name string) string {
	u, err := (&url.URL{Scheme: "schema", Path: "/"}).Parse(name)
	if err != nil || u.Host == "json-schema.org" {
		return ""
	}
	address, _, _ := strings.Cut(u.String(), "#")
	return address
}

func (l *loader) addDocument(c *library.Compiler, cost *estimate, address, text string) error {
	if address == "" {
		return invalidf("the name must be a relative or absolute URL, outside json-schema.org")
	}
	if err := new(schema.Budget).CheckJSON([]byte(text), schema.LimitNesting); err != nil {
		return err
	}
	document, err := library.UnmarshalJSON(strings.NewReader(text))
	if err != nil {
		return invalidf("it is not JSON: %.200s", err)
	}
	l.prepare(document, "")
	if err := cost.addDocument(address, document); err != nil {
		return err
	}
	if err := c.AddResource(address, document); err != nil {
		return invalidf("another document has the same name")
	}
	return nil
}

// prepare makes each $ref that names a reference absolute, so that no $id changes its meaning, and
// saturates counts.
func (l *loader) prepare(v any, key string) {
	switch v := v.(type) {
	case []any:
		for _, element := range v {
			l.prepare(element, "")
		}
	case map[string]any:
		if ref, ok := v["$ref"].(string); ok {
			name, fragment, _ := strings.Cut(ref, "#")
			if address := resolveName(name); address != rootURL && l.documents[address] {
				v["$ref"] = address + "#" + fragment
			}
		}
		saturateCounts(v)
		hasNames := slices.Contains([]string{
			"properties", "patternProperties", "dependencies", "dependentSchemas", "definitions", "$defs",
		}, key)
		for name, member := range v {
			if hasNames {
				l.prepare(member, "")
			} else if name != "const" && name != "enum" { // their values are data
				l.prepare(member, name)
			}
		}
	}
}

// saturateCounts replaces the counts that the library would wrap. No record reaches either value.
func saturateCounts(object map[string]any) {
	for _, keyword := range []string{
		"minLength", "maxLength", "minItems", "maxItems",
		"minContains", "maxContains", "minProperties", "maxProperties",
	} {
		if text, ok := object[keyword].(json.Number); ok && checkNumber(string(text)) == nil {
			largest := strconv.Itoa(math.MaxInt)
			if n := parseNumber(string(text)); n.zeros() >= 0 && n.compare(parseNumber(largest)) > 0 {
				object[keyword] = json.Number(largest)
			}
		}
	}
}

func (l *loader) findPattern(text string) (library.Regexp, error) {
	if l.patterns[text] == nil && l.patternErr == nil {
		l.patterns[text], l.patternErr = compilePattern(text, l.budget)
	}
	if l.patternErr != nil {
		return nil, l.patternErr
	}
	return l.patterns[text], nil
}

// describeFailure reports one cause, because the library's tree of errors can be huge.
func describeFailure(err error) error {
	if missing, ok := errors.AsType[*library.LoadURLError](err); ok {
		return describeMissing(missing.URL)
	}
	if invalid, ok := errors.AsType[*library.SchemaValidationError](err); ok {
		if cause, ok := errors.AsType[*library.ValidationError](invalid.Err); ok {
			for len(cause.Causes) > 0 {
				cause = slices.MaxFunc(cause.Causes, func(a, b *library.ValidationError) int {
					return len(a.InstanceLocation) - len(b.InstanceLocation)
				})
			}
			document := cmp.Or(strings.TrimSuffix(shorten(invalid.URL), "#"), "its text")
			return invalidf("in %s, %.500s", document, cause)
		}
	}
	return invalidf("%s", shorten(err.Error()))
}

func describeMissing(address string) error {
	return invalidf("%s is neither in the schema nor among its references, and is never fetched: "+
		"register it, and add it as a reference", shorten(address))
}

func shorten(text string) string { return fmt.Sprintf("%.500s", strings.ReplaceAll(text, rootURL, "")) }
