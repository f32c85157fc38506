package jsonschema

import (
	"bytes"
	"encoding/binary"
	"encoding/json/jsontext"
	"iter"
	"math/bits"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
)

// types is a set of the types of JSON values. A number is either an integer or a fraction.
type types uint8

const (
	typeNull types = 1 << iota
	typeBoolean
	typeInteger
	typeFraction
	typeString
	typeArray
	typeObject

	typeNumber = typeInteger | typeFraction
	typeAny    = typeObject<<1 - 1
)

var typesByName = map[string]types{
	"null": typeNull, "boolean": typeBoolean, "integer": typeInteger, "number": typeNumber,
	"string": typeString, "array": typeArray, "object": typeObject,
}

func (t types) String() string {
	if t&typeFraction != 0 {
		t &^= typeInteger
	}
	var names []string
	for i, name := range [...]string{"null", "boolean", "integer", "number", "string", "array", "object"} {
		if t&(1<<i) != 0 {
			names = append(names, name)
		}
	}
	return strings.Join(names, " or ")
}

// value is a parsed JSON value: its token, and then those of all values in it, in the text's order.
type value []token

type token struct {
	name string // of a member of an object
	text string // of a scalar; a string is unquoted
	// size is the length of the value that starts here, and count the number of its children.
	size, count int32
	kind        types
}

// children yields the elements of an array, or the members of an object.
func (v value) children() iter.Seq2[int, value] {
	return func(yield func(int, value) bool) {
		for i, rest := 0, v[1:]; len(rest) > 0 && yield(i, rest[:rest[0].size]); i++ {
			rest = rest[rest[0].size:]
		}
	}
}

// parseValue refuses repeated names, because consumers disagree on which one prevails.
func parseValue(text []byte, b *schema.Budget) (value, error) {
	before := b.Steps()
	if err := b.CheckJSON(text, schema.LimitDepth); err != nil {
		return nil, err
	}
	if !jsontext.Value(text).IsValid() {
		_, err := jsontext.NewDecoder(bytes.NewBuffer(text)).ReadValue()
		return nil, describeSyntax(err)
	}
	p := parser{rest: string(text), tokens: make(value, 0, b.Steps()-before)}
	err := p.readValue("")
	return p.tokens, err
}

// parser takes valid JSON.
type parser struct {
	rest   string
	tokens value
}

// peek skips separators, and returns the next byte.
func (p *parser) peek() byte {
	for p.rest[0] <= ' ' || p.rest[0] == ',' || p.rest[0] == ':' {
		p.rest = p.rest[1:]
	}
	return p.rest[0]
}

func (p *parser) readValue(name string) error {
	t := token{name: name, size: 1}
	switch p.peek() {
	case '{':
		return p.readChildren(name, typeObject, '}')
	case '[':
		return p.readChildren(name, typeArray, ']')
	case '"':
		t.kind, t.text = typeString, p.readString()
	case 'n':
		t.kind, t.text = typeNull, p.readWord()
	case 't', 'f':
		t.kind, t.text = typeBoolean, p.readWord()
	default:
		t.kind, t.text = typeInteger, p.readWord()
		if err := checkNumber(t.text); err != nil {
			return err
		}
		if parseNumber(t.text).zeros() < 0 {
			t.kind = typeFraction
		}
	}
	p.tokens = append(p.tokens, t)
	return nil
}

func (p *parser) readChildren(name string, kind types, end byte) error {
	start := len(p.tokens)
	p.tokens, p.rest = append(p.tokens, token{name: name, kind: kind}), p.rest[1:]
	for ; p.peek() != end; p.tokens[start].count++ {
		member := ""
		if kind == typeObject {
			member = p.readString()
		}
		if err := p.readValue(member); err != nil {
			return err
		}
	}
	p.tokens[start].size, p.rest = int32(len(p.tokens)-start), p.rest[1:]
	return nil
}

func (p *parser) readString() string {
	end, escaped := 1, false
	for ; p.rest[end] != '"'; end++ {
		if p.rest[end] == '\\' {
			end, escaped = end+1, true
		}
	}
	quoted := p.rest[:end+1]
	p.rest = p.rest[end+1:]
	if !escaped {
		return quoted[1:end]
	}
	text, _ := jsontext.AppendUnquote(nil, quoted) // it is valid
	return string(text)
}

func (p *parser) readWord() string {
	end := 0
	for end < len(p.rest) && p.rest[end] > ' ' && p.rest[end] != ',' && p.rest[end] != ']' && p.rest[end] != '}' {
		end++
	}
	word := p.rest[:end]
	p.rest = p.rest[end:]
	return word
}

// appendKey appends bytes that are equal exactly for equal values, such as 1 and 1.0.
func (v value) appendKey(dst []byte, b *schema.Budget) (_ []byte, err error) {
	t := &v[0]
	if err := b.Spend(1 + len(t.text)/bytesPerStep); err != nil {
		return dst, err
	}
	dst = binary.AppendUvarint(append(dst, byte(t.kind)), uint64(t.count))
	switch t.kind {
	case typeInteger, typeFraction:
		n := parseNumber(t.text)
		return appendText(binary.AppendVarint(append(dst, byte(n.sign)), int64(n.point)), n.digits), nil
	case typeArray:
		for _, element := range v.children() {
			if dst, err = element.appendKey(dst, b); err != nil {
				break
			}
		}
		return dst, err
	case typeObject:
		return v.appendMemberKeys(dst, b)
	default:
		return appendText(dst, t.text), nil
	}
}

func (v value) appendMemberKeys(dst []byte, b *schema.Budget) (_ []byte, err error) {
	members, comparisons := make([]value, v[0].count), bits.Len32(uint32(v[0].count))
	for i, member := range v.children() {
		if err := b.Spend(1 + comparisons/4 + len(member[0].name)/bytesPerStep); err != nil {
			return dst, err
		}
		members[i] = member
	}
	slices.SortFunc(members, func(a, b value) int { return strings.Compare(a[0].name, b[0].name) })
	for _, member := range members {
		if dst, err = member.appendKey(appendText(dst, member[0].name), b); err != nil {
			break
		}
	}
	return dst, err
}

func appendText(dst []byte, text string) []byte {
	return append(binary.AppendUvarint(dst, uint64(len(text))), text...)
}
