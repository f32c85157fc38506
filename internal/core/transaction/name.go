package transaction

import (
	"fmt"
	"strings"
)

// PrivatePrefix begins the native producer names that belong to one user, and so need no grant.
const PrivatePrefix = "~"

// IsPrivateName reports whether a name is private, and is not yet the result of ScopeName.
func IsPrivateName(name string) bool {
	return strings.HasPrefix(name, PrivatePrefix) && !strings.Contains(name, "/")
}

// ScopeName returns the transactional ID for the name that a caller has sent. scope identifies
// the caller.
func ScopeName(name string, scope uint64) string {
	if !IsPrivateName(name) {
		return name
	}
	return fmt.Sprintf("%s/%x", name, scope)
}
