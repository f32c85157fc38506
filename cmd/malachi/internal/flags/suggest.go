package flags

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// findSuggestedCommand returns the descendant of cmd that lists word in SuggestFor, or nil.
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

// Nearest returns the candidate with the smallest edit distance to word, if it is a plausible typo.
// Ties go to the longer candidate, because omitted letters are more common than extra ones.
func Nearest(word string, candidates []string) (best string, found bool) {
	limit := max(2, len(word)/3)
	for _, c := range candidates {
		d := editDistance(strings.ToLower(word), strings.ToLower(c))
		if d < max(len(word), len(c)) && (d < limit || (d == limit && (!found || len(c) > len(best)))) {
			best = c
			found = true
			limit = d
		}
	}
	return best, found
}

// DidYouMean returns an error suffix that suggests the nearest candidate, or gives the fallback
// advice.
func DidYouMean(word string, candidates []string, fallback string) string {
	if best, ok := Nearest(word, candidates); ok {
		return fmt.Sprintf("; did you mean %s?", best)
	}
	return "; " + fallback
}

// editDistance counts the insertions, deletions, substitutions and transpositions between a and b.
// It considers only the first 64 bytes, to bound the work.
func editDistance(a, b string) int {
	a, b = a[:min(len(a), 64)], b[:min(len(b), 64)]
	before := make([]int, len(b)+1)
	prev := make([]int, len(b)+1)
	row := make([]int, len(b)+1)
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
