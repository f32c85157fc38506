package mirror

import (
	"regexp"
	"slices"
	"strings"

	"github.com/malachilog/malachi/services/kafka/source"
)

// patterns are names in which * matches any text. One that begins with ! excludes names.
type patterns []pattern

type pattern struct {
	text       string
	expression *regexp.Regexp
	excludes   bool
}

func parsePatterns(list string) (all patterns) {
	for word := range strings.SplitSeq(strings.ToValidUTF8(list, "\ufffd"), ",") {
		word, excludes := strings.CutPrefix(strings.TrimSpace(word), "!")
		if word != "" {
			// Valid UTF-8 always compiles once it is quoted.
			expression := strings.ReplaceAll(regexp.QuoteMeta(word), `\*`, ".*")
			all = append(all, pattern{word, regexp.MustCompile("(?s)^" + expression + "$"), excludes})
		}
	}
	if len(all) > 0 && !slices.ContainsFunc(all, func(one pattern) bool { return !one.excludes }) {
		return append(all, parsePatterns("*")...)
	}
	return all
}

// matches lets an exclusion win, wherever it is in the list.
func (p patterns) matches(name string) (isIncluded bool) {
	for _, one := range p {
		if one.expression.MatchString(name) {
			if one.excludes {
				return false
			}
			isIncluded = true
		}
	}
	return isIncluded
}

// listLiterals returns the patterns that match only one name.
func (p patterns) listLiterals() (names []string) {
	for _, one := range p {
		if !strings.Contains(one.text, "*") && p.matches(one.text) {
			names = append(names, one.text)
		}
	}
	return names
}

// tellUnmatched names each pattern of --topics that selects no topic.
func (c *clusters) tellUnmatched(cluster *source.Cluster, selected patterns) {
	for _, one := range selected {
		if one.excludes || len(selectTopics(cluster, patterns{one})) > 0 {
			continue
		}
		text := "no topic that the source shows to this user matches yet"
		if strings.Contains(one.text, ".*") || strings.ContainsAny(one.text, `^$+?|()[]\`) {
			text += ": patterns are not regular expressions, and only * and a leading ! are special, as in 'orders*'"
		}
		c.log.tell("--topics "+one.text, text)
	}
}
