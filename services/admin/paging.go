package admin

import (
	"cmp"
	"slices"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/rpc"
)

// selectPage cuts the page that is asked for out of a whole list, which is in the order of its keys. The token has the key of the last entry, which may be gone
// when it comes back. Without a request the page is the list.
func selectPage[T any](p *v1.PageRequest, kind string, all []T, key func(T) string, order func(a, b string) int) (of []T, next string, err error) {
	if p == nil {
		return all, "", nil
	}
	size, after, err := rpc.Page(p, kind)
	if err != nil {
		return nil, "", err
	}
	if after != "" {
		at, there := slices.BinarySearchFunc(all, after, func(e T, after string) int { return order(key(e), after) })
		if there {
			at++
		}
		all = all[at:]
	}
	if len(all) <= size {
		return all, "", nil
	}
	return all[:size], rpc.PageToken(kind, key(all[size-1])), nil
}

// compareNumericIDs is the order of ids of ranges and segments within a topic: <timeline>-<range>/<segment>, of which the last two are decimal.
func compareNumericIDs(a, b string) int {
	numbers := func(s string) []string {
		return strings.FieldsFunc(s, func(r rune) bool { return r == '-' || r == '/' })
	}
	return slices.CompareFunc(numbers(a), numbers(b), func(a, b string) int {
		return cmp.Or(cmp.Compare(len(a), len(b)), strings.Compare(a, b))
	})
}
