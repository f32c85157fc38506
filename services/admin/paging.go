package admin

import (
	"cmp"
	"slices"
	"sort"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/rpc"
)

// selectPage returns the requested page of a list that is sorted by key, or the whole list if p is
// nil. The token holds the last key, whose entry need not exist any more.
func selectPage[T any](
	p *v1.PageRequest, kind string, all []T, key func(T) string, order func(a, b string) int,
) (of []T, next string, err error) {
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

// selectSegments returns the requested page of a topic's segments. It visits none of other pages.
func selectSegments(p *v1.PageRequest, t *metadata.Topic) (of []*metadata.Segment, next string, err error) {
	within := t.UID.String() + "/"
	key := func(seg *metadata.Segment) string { return strings.TrimPrefix(seg.ID.String(), within) }
	size, after, err := rpc.Page(p, "s:"+within)
	if err != nil {
		return nil, "", err
	}
	follows := func(seg *metadata.Segment) bool { return compareNumericIDs(key(seg), after) > 0 }
	for _, r := range t.Ranges() {
		rest := r.Closed[sort.Search(len(r.Closed), func(i int) bool { return follows(r.Closed[i]) }):]
		of = append(of, rest[:min(len(rest), size+1-len(of))]...)
		if r.Open != nil && follows(r.Open) {
			of = append(of, r.Open)
		}
		if len(of) > size {
			return of[:size], rpc.PageToken("s:"+within, key(of[size-1])), nil
		}
	}
	return of, "", nil
}

// compareNumericIDs orders range and segment ids of the form <timeline>-<range>/<segment>
// numerically.
func compareNumericIDs(a, b string) int {
	numbers := func(s string) []string {
		return strings.FieldsFunc(s, func(r rune) bool { return r == '-' || r == '/' })
	}
	return slices.CompareFunc(numbers(a), numbers(b), func(a, b string) int {
		return cmp.Or(cmp.Compare(len(a), len(b)), strings.Compare(a, b))
	})
}
