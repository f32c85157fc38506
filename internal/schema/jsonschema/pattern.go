package jsonschema

import (
	"errors"
	"fmt"
	"regexp"
	"regexp/syntax"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// The limits of a regular expression. A repetition such as a{100} counts as that many copies.
var (
	LimitPatternBytes = storage.Limit{Name: "pattern_bytes", Subject: "pattern", Unit: "bytes", Max: 4 << 10}
	LimitPatternSize  = storage.Limit{Name: "pattern_size", Subject: "pattern", Unit: "instructions", Max: 10_000}
)

var (
	ignoresCase = regexp.MustCompile(`\(\?[msU-]*i`)
	beyondASCII = regexp.MustCompile(`\\x\{|\\u|[^[:ascii:]]`)
	escapes     = regexp.MustCompile(`\\(u[[:xdigit:]]{4}|.)`)
)

// beyondRE2 has the errors for syntax that a valid schema can have. Such a schema must register and
// decode, so only matching fails.
var beyondRE2 = []syntax.ErrorCode{
	syntax.ErrInvalidPerlOp, syntax.ErrInvalidNamedCapture, syntax.ErrInvalidEscape, syntax.ErrInvalidRepeatSize,
}

const useRE2 = "use the RE2 syntax of Go, which has no lookahead, lookbehind or backreferences, and no counts above 1000"

// pattern is a regular expression with a known cost.
type pattern struct {
	*regexp.Regexp
	text string
	// size bounds the instructions that matching runs for each byte.
	size int
	// unsupported is set, in place of Regexp, if only JavaScript has the syntax.
	unsupported error
}

func compilePattern(text string, b *schema.Budget) (*pattern, error) {
	if len(text) > LimitPatternBytes.Max {
		return nil, LimitPatternBytes.Exceeded(len(text))
	}
	// The parser copies a table for each Unicode class, and folds a range character by character.
	steps := 20 + 5*len(text) + 1000*(strings.Count(text, `\p`)+strings.Count(text, `\P`))
	if ignoresCase.MatchString(text) && beyondASCII.MatchString(text) {
		steps += 30_000 * strings.Count(text, "-")
	}
	if err := b.Spend(steps); err != nil {
		return nil, err
	}
	translated := escapes.ReplaceAllStringFunc(text, func(escape string) string {
		if code, isUnit := strings.CutPrefix(escape, `\u`); isUnit && code != "" { // JavaScript's form
			return `\x{` + code + `}`
		}
		return escape
	})
	tree, err := syntax.Parse(translated, syntax.Perl)
	if cause, ok := errors.AsType[*syntax.Error](err); ok && slices.Contains(beyondRE2, cause.Code) {
		return &pattern{text: text, unsupported: fmt.Errorf("records cannot be validated with the pattern %.200q: "+
			"%s: %w", text, useRE2, storage.ErrInvalid)}, nil
	}
	if err != nil {
		return nil, describePattern(text, err)
	}
	size := countInstructions(tree)
	if size += size * tree.MaxCap() / 32; size > LimitPatternSize.Max { // each thread has room for all groups
		return nil, LimitPatternSize.Exceeded(size)
	}
	if err := b.Spend(4 * size); err != nil {
		return nil, err
	}
	// The empty group turns off the one-pass matcher, whose construction can take cubic time.
	re, err := regexp.Compile("()" + translated)
	if err != nil {
		return nil, describePattern(text, err)
	}
	return &pattern{Regexp: re, text: text, size: size}, nil
}

func describePattern(text string, err error) error {
	if cause, ok := errors.AsType[*syntax.Error](err); ok {
		return invalidf("pattern %.200q: %s %.20q: %s", text, cause.Code, cause.Expr, useRE2)
	}
	return invalidf("pattern %.200q: %.200s", text, err)
}

// countInstructions cannot overflow: the parser limits the product of nested repetitions to 1,000.
func countInstructions(tree *syntax.Regexp) int {
	size := 0
	for _, sub := range tree.Sub {
		size += countInstructions(sub)
	}
	switch tree.Op {
	case syntax.OpLiteral:
		return len(tree.Rune)
	case syntax.OpConcat:
		return size
	case syntax.OpRepeat:
		return 1 + size*max(tree.Max, tree.Min, 1) + max(tree.Max-tree.Min, 1)
	case syntax.OpCapture, syntax.OpStar:
		return size + 2
	default:
		return size + max(len(tree.Sub), 1)
	}
}

// String returns the pattern as the schema has it.
func (p *pattern) String() string { return p.text }

// match spends the steps of the worst case first, because a running match cannot be stopped.
func (p *pattern) match(text string, b *schema.Budget) (bool, error) {
	if p.unsupported != nil {
		return false, p.unsupported
	}
	steps := 1 + int64(p.size+4)*int64(len(text)+1)/bytesPerStep
	if err := b.Spend(int(min(steps, int64(schema.LimitSteps.Max)+1))); err != nil {
		return false, err
	}
	return p.MatchString(text), nil
}
