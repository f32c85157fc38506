package s3code

import (
	"cmp"
	"slices"
	"strings"

	"github.com/malachilog/malachi/tiering/objectstore"
)

// NoLifecycle is the error code of a bucket without lifecycle rules.
const NoLifecycle = "NoSuchLifecycleConfiguration"

// Rule is a lifecycle rule, independent of the client library.
type Rule struct {
	ID, Status, Prefix string
	// Tagged rules match only objects with certain tags.
	Tagged bool
	// Sized rules match only objects within a range of sizes.
	Sized   bool
	Expires bool
	// ExpiresNoncurrent is set if it removes even the newest noncurrent version, which is the only
	// one of a deleted object.
	ExpiresNoncurrent bool
	// Classes are the storage classes of its transitions.
	Classes []string
}

// SummarizeRules returns the effects of rules on keys with the prefix. Tagged rules have none,
// because Malachi sets no tags.
func SummarizeRules(rules []Rule, prefix string) (sum objectstore.Rules) {
	for _, r := range rules {
		covers := strings.HasPrefix(prefix, r.Prefix)
		if r.Status != "Enabled" || r.Tagged || (!covers && !strings.HasPrefix(r.Prefix, prefix)) {
			continue
		}
		name := cmp.Or(r.ID, "without a name")
		if r.Expires {
			sum.Expire = append(sum.Expire, name)
		}
		if slices.ContainsFunc(r.Classes, isArchive) {
			sum.Archive = append(sum.Archive, name)
		}
		sum.ExpiresNoncurrent = sum.ExpiresNoncurrent || (covers && !r.Sized && r.ExpiresNoncurrent)
	}
	return sum
}

func isArchive(class string) bool { return class == "GLACIER" || class == "DEEP_ARCHIVE" }
