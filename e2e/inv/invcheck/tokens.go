package main

import (
	"go/scanner"
	"go/token"
	"slices"
)

// lexeme is a Go token with its byte range in the source.
type lexeme struct {
	kind       token.Token
	text       string
	start, end int
}

// tokenize returns the tokens of src that do not depend on formatting: it omits comments, implicit
// semicolons and trailing commas.
func tokenize(src string) []lexeme {
	var s scanner.Scanner
	file := token.NewFileSet().AddFile("", -1, len(src))
	s.Init(file, []byte(src), nil, 0)
	var out []lexeme
	for {
		pos, kind, text := s.Scan()
		switch {
		case kind == token.EOF:
			return out
		case text == "\n":
			continue
		case text == "":
			text = kind.String()
		}
		if n := len(out); (kind == token.RPAREN || kind == token.RBRACE) && n > 0 && out[n-1].kind == token.COMMA {
			out = out[:n-1]
		}
		start := file.Offset(pos)
		out = append(out, lexeme{kind, text, start, start + len(text)})
	}
}

// alignTokens returns the edit distance from a to b and, for each token of a, its index in b or -1.
// With allowRenames, two identifiers or two literals may correspond although their text differs.
func alignTokens(a, b []lexeme, allowRenames bool) (index []int, distance int) {
	substitution := func(i, j int) int {
		switch {
		case a[i].text == b[j].text:
			return 0
		case allowRenames && a[i].kind == b[j].kind:
			return 1
		}
		return 3 // more than a deletion plus an insertion
	}
	cost := make([][]int, len(a)+1) // from a[i:] to b[j:]
	for i := len(a); i >= 0; i-- {
		cost[i] = make([]int, len(b)+1)
		for j := len(b); j >= 0; j-- {
			if i == len(a) || j == len(b) {
				cost[i][j] = len(a) - i + len(b) - j
			} else {
				cost[i][j] = min(cost[i+1][j]+1, cost[i][j+1]+1, cost[i+1][j+1]+substitution(i, j))
			}
		}
	}
	index = slices.Repeat([]int{-1}, len(a))
	inserting := false // keeps an insertion in one piece where that costs the same
	for i, j := 0, 0; i < len(a) && j < len(b); {
		matches := cost[i][j] == cost[i+1][j+1]+substitution(i, j)
		inserting = cost[i][j] == cost[i][j+1]+1 && (inserting || !matches)
		switch {
		case inserting:
			j++
		case matches:
			index[i] = j
			i++
			j++
		default:
			i++
		}
	}
	return index, cost[0][0]
}
