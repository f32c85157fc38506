package access

import (
	"fmt"
	"net/url"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/malachilog/malachi/storage"
)

// EscapeGroup returns the pattern that matches exactly one group. It writes the characters that a
// pattern reserves, spaces, quotes and unprintable characters as %XX.
func EscapeGroup(name string) string {
	isReserved := func(r rune) bool { return strings.ContainsRune(`%*, "`, r) || !unicode.IsPrint(r) }
	if !strings.ContainsFunc(name, isReserved) {
		return name
	}
	var out strings.Builder
	for _, r := range name {
		if !isReserved(r) {
			out.WriteRune(r)
			continue
		}
		for _, b := range []byte(string(r)) {
			fmt.Fprintf(&out, "%%%02X", b)
		}
	}
	return out.String()
}

// unescape returns its argument if that is malformed, and so not from a valid grant.
func unescape(pattern string) string {
	if strings.Contains(pattern, "%") {
		if name, err := url.PathUnescape(pattern); err == nil {
			return name
		}
	}
	return pattern
}

func (g Grant) groupPattern() string {
	if g.Action.HasFreeNames() {
		return g.Name
	}
	return g.Group
}

// hasFreeGroup reports whether the grant has a pattern of groups that is not one of topics too.
func (g Grant) hasFreeGroup() bool {
	return (g.Action.HasFreeNames() || g.Action == Consume) && !isPattern(g.groupPattern())
}

// isGroupPattern refuses what is more likely a mistake than a name: a list, a wildcard in the
// middle, and spaces at either end. Replicas call it, so it must not depend on Unicode's version.
func isGroupPattern(p string) bool {
	name := strings.TrimSuffix(p, "*")
	_, err := url.PathUnescape(name)
	return err == nil && name != "" && len(name) <= storage.MaxTopicName && utf8.ValidString(name) && Redact(p) == p &&
		strings.Trim(p, " ") == p && !strings.ContainsAny(name, "*,") && !strings.ContainsFunc(name, unicode.IsControl)
}
