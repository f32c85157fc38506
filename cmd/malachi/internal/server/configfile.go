package server

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/knadh/koanf/v2"
	"go.yaml.in/yaml/v3"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// yamlText is a koanf.Parser that keeps scalars as written, so that 010 is not 8 and 1.10 is not
// 1.1.
type yamlText struct{}

var _ koanf.Parser = yamlText{}

// Marshal is not supported.
func (yamlText) Marshal(map[string]any) ([]byte, error) { return nil, errors.ErrUnsupported }

// Unmarshal reads one document of keys and values.
func (yamlText) Unmarshal(b []byte) (map[string]any, error) {
	b, err := normalizeText(b)
	if err != nil {
		return nil, err
	}
	var first, second yaml.Node
	d := yaml.NewDecoder(bytes.NewReader(b))
	if err := d.Decode(&first); errors.Is(err, io.EOF) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	if err := d.Decode(&second); err == nil && second.Content[0].Tag != "!!null" {
		return nil, fmt.Errorf("line %d: a second document begins after ---: keep one", second.Content[0].Line)
	} else if err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	if top := first.Content[0]; top.Kind != yaml.MappingNode && top.Tag != "!!null" {
		return nil, fmt.Errorf("line %d: want key: value, such as data: /var/lib/malachi", top.Line)
	}
	nodes := map[string]yaml.Node{}
	if err := first.Decode(&nodes); err != nil {
		return nil, err
	}
	out := map[string]any{}
	for key, n := range nodes {
		if key == "attributes" && n.Kind == yaml.MappingNode {
			n = mapToPairList(n.Content)
		}
		if out[key], err = literalValue(&n); err != nil {
			return nil, err
		}
	}
	return out, nil
}

// mapToPairList converts the content of a mapping such as {zone: a} to [zone=a].
func mapToPairList(words []*yaml.Node) yaml.Node {
	list := yaml.Node{Kind: yaml.SequenceNode}
	for i := 0; i+1 < len(words); i += 2 {
		list.Content = append(list.Content, &yaml.Node{
			Kind: yaml.ScalarNode, Value: words[i].Value + "=" + words[i+1].Value,
		})
	}
	return list
}

// normalizeText converts the file to UTF-8, and replaces tabs and no-break spaces with spaces.
func normalizeText(b []byte) ([]byte, error) {
	b, _, err := transform.Bytes(unicode.BOMOverride(transform.Nop), b)
	if err != nil {
		return nil, err
	}
	for i, line := range bytes.Split(b, []byte("\n")) {
		if !utf8.Valid(line) || bytes.IndexByte(line, 0) >= 0 {
			return nil, fmt.Errorf("line %d is not in UTF-8: save the file as UTF-8", i+1)
		}
	}
	return []byte(strings.NewReplacer("\t", "  ", "\u00a0", " ", "\u202f", " ").Replace(string(b))), nil
}

// literalValue returns a node as its source text, a list of such values, nil, or a map.
func literalValue(n *yaml.Node) (any, error) {
	if n.Kind == yaml.AliasNode {
		n = n.Alias
	}
	switch {
	case n.Kind == yaml.SequenceNode:
		list := []any{}
		for _, e := range n.Content {
			v, err := literalValue(e)
			if err != nil {
				return nil, err
			}
			list = append(list, v)
		}
		return list, nil
	case n.Kind == yaml.ScalarNode && n.Tag != "!!null":
		if len(n.Value) > 2 && n.Tag == "!!int" && strings.ContainsRune("xob", rune(n.Value[1])) {
			i, err := strconv.ParseInt(n.Value, 0, 64)
			return strconv.FormatInt(i, 10), err
		}
		return n.Value, nil
	}
	var v any
	err := n.Decode(&v)
	return v, err
}

// quotes lists plain and typographic quotation marks.
var quotes = []string{`""`, `''`, "“”", "„“", "‘’", "«»"}

// trimQuotes removes surrounding spaces and quotes, which Docker's env files preserve.
func trimQuotes(s string) string {
	s = strings.TrimSpace(s)
	for _, pair := range quotes {
		first, size := utf8.DecodeRuneInString(pair)
		if rest, ok := strings.CutPrefix(s, string(first)); ok {
			if inner, ok := strings.CutSuffix(rest, pair[size:]); ok {
				return inner
			}
		}
	}
	return s
}
