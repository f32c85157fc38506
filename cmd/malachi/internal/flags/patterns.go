package flags

import (
	"regexp"
	"slices"
	"strings"
)

// Patterns are names in which * matches any text. One that begins with ! excludes names.
type Patterns []Pattern

// Pattern is one of Patterns.
type Pattern struct {
	Text       string
	expression *regexp.Regexp
	Excludes   bool
}

// ParsePatterns parses a comma-separated list.
func ParsePatterns(list string) (all Patterns) {
	for word := range strings.SplitSeq(strings.ToValidUTF8(list, "\ufffd"), ",") {
		word, excludes := strings.CutPrefix(strings.TrimSpace(word), "!")
		if word != "" {
			// Valid UTF-8 always compiles once it is quoted.
			expression := strings.ReplaceAll(regexp.QuoteMeta(word), `\*`, ".*")
			all = append(all, Pattern{word, regexp.MustCompile("(?s)^" + expression + "$"), excludes})
		}
	}
	if len(all) > 0 && !slices.ContainsFunc(all, func(one Pattern) bool { return !one.Excludes }) {
		return append(all, ParsePatterns("*")...)
	}
	return all
}

// Matches lets an exclusion win, wherever it is in the list.
func (p Patterns) Matches(name string) (isIncluded bool) {
	for _, one := range p {
		if one.expression.MatchString(name) {
			if one.Excludes {
				return false
			}
			isIncluded = true
		}
	}
	return isIncluded
}

// ListLiterals returns the patterns that match only one name.
func (p Patterns) ListLiterals() (names []string) {
	for _, one := range p {
		if !strings.Contains(one.Text, "*") && p.Matches(one.Text) {
			names = append(names, one.Text)
		}
	}
	return names
}
