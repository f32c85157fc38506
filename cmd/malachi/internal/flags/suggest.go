package flags

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// findSuggestedCommand gives the command below another one that other programs call by this word, or nil.
func findSuggestedCommand(cmd *cobra.Command, word string) *cobra.Command {
	for _, c := range cmd.Commands() {
		if slices.Contains(c.SuggestFor, strings.ToLower(word)) {
			return c
		}
		if below := findSuggestedCommand(c, word); below != nil {
			return below
		}
	}
	return nil
}

// Nearest gives the candidate that takes the fewest edits to become, if that is close enough to be meant. Of two it is the longer one: people leave letters out rather than add some.
func Nearest(word string, candidates []string) (best string, found bool) {
	limit := max(2, len(word)/3)
	for _, c := range candidates {
		d := editDistance(strings.ToLower(word), strings.ToLower(c))
		if d < max(len(word), len(c)) && (d < limit || d == limit && (!found || len(c) > len(best))) {
			best, found, limit = c, true, d
		}
	}
	return best, found
}

// DidYouMean ends an error about an unknown word.
func DidYouMean(word string, candidates []string, otherwise string) string {
	if best, ok := Nearest(word, candidates); ok {
		return fmt.Sprintf("; did you mean %s?", best)
	}
	return "; " + otherwise
}

// editDistance is the number of bytes to insert, delete, change, or swap with their neighbour to make b of a. Words from outside are cut:
// none that is meant is longer.
func editDistance(a, b string) int {
	a, b = a[:min(len(a), 64)], b[:min(len(b), 64)]
	before, prev, row := make([]int, len(b)+1), make([]int, len(b)+1), make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := range len(a) {
		before, prev, row = prev, row, before
		row[0] = i + 1
		for j := range len(b) {
			change := 1
			if a[i] == b[j] {
				change = 0
			}
			row[j+1] = min(prev[j]+change, prev[j+1]+1, row[j]+1)
			if i > 0 && j > 0 && a[i] == b[j-1] && a[i-1] == b[j] {
				row[j+1] = min(row[j+1], before[j-1]+1)
			}
		}
	}
	return row[len(b)]
}
