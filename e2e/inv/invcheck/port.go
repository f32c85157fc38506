package main

import (
	"cmp"
	"go/token"
	"regexp"
	"slices"
	"strings"
)

// declaration is a top-level declaration of a formatted Go file.
type declaration struct {
	path   string
	source string // of the whole file
	tokens []lexeme
}

func splitDeclarations(path, source string) []declaration {
	var out []declaration
	for _, t := range tokenize(source) {
		if len(out) == 0 || (t.kind.IsKeyword() && source[t.start-1] == '\n') {
			out = append(out, declaration{path: path, source: source})
		}
		last := &out[len(out)-1]
		last.tokens = append(last.tokens, t)
	}
	return out
}

func (d declaration) text() string { return d.source[d.tokens[0].start:d.tokens[len(d.tokens)-1].end] }

// findSuccessor returns the candidate that is most similar to old, preferring old's own file. It
// fails if about half of the tokens differ.
func findSuccessor(old declaration, candidates []declaration) (best declaration, found bool) {
	limit := len(old.tokens) / 2
	for _, sameFile := range []bool{true, false} {
		for _, c := range candidates {
			growth := len(c.tokens) - len(old.tokens)
			if (c.path == old.path) != sameFile || max(growth, -growth) >= limit {
				continue
			}
			if _, distance := alignTokens(old.tokens, c.tokens, true); distance < limit {
				best = c
				found = true
				limit = distance
			}
		}
	}
	return best, found
}

// textEdit replaces a byte range of a file.
type textEdit struct {
	start, end int
	text       string
}

func applyEdits(source string, edits []textEdit) string {
	slices.SortFunc(edits, func(a, b textEdit) int { return b.start - a.start })
	for _, e := range edits {
		source = source[:e.start] + e.text + source[e.end:]
	}
	return source
}

// portSwitches is a three-way merge of tokens. It returns the edits that change current in the way
// that mutated changed old, and fails if the code at a switch was restructured.
func portSwitches(old, mutated, current declaration) (edits []textEdit, ok bool) {
	inMutated, _ := alignTokens(old.tokens, mutated.tokens, false)
	inMutated[len(old.tokens)-1] = len(mutated.tokens) - 1 // the closing brace, not an inserted one
	inCurrent, _ := alignTokens(old.tokens, current.tokens, true)
	renames := map[string]string{}
	for i, j := range inCurrent {
		if j >= 0 && old.tokens[i].kind == token.IDENT {
			renames[old.tokens[i].text] = current.tokens[j].text
		}
	}
	left := 0 // the previous token that the mutation kept
	for right := 1; right < len(old.tokens); right++ {
		if inMutated[right] < 0 {
			continue
		}
		if right-left > 1 || inMutated[right]-inMutated[left] > 1 {
			if inCurrent[left] < 0 || inCurrent[right]-inCurrent[left] != right-left {
				return nil, false
			}
			edits = append(edits, textEdit{
				start: current.tokens[inCurrent[left]].end,
				end:   current.tokens[inCurrent[right]].start,
				text:  mutated.renderBetween(inMutated[left], inMutated[right], renames),
			})
		}
		left = right
	}
	return edits, true
}

var comments = regexp.MustCompile(`\s*//.*`)

// renderBetween returns the source between two tokens, with identifiers renamed and without
// comments.
func (d declaration) renderBetween(left, right int, renames map[string]string) string {
	var out strings.Builder
	for i := left + 1; i <= right; i++ {
		out.WriteString(comments.ReplaceAllString(d.source[d.tokens[i-1].end:d.tokens[i].start], ""))
		if i < right {
			out.WriteString(cmp.Or(renames[d.tokens[i].text], d.tokens[i].text))
		}
	}
	return out.String()
}
