package admin

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sort"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/page"
)

// selectPage returns the requested page of a list that is sorted by key, or the whole list if p is
// nil. The token holds the last key, whose entry need not exist any more.
func selectPage[T any](
	p *v1.PageRequest, kind string, all []T, key func(T) string, order func(a, b string) int,
) (items []T, next string, err error) {
	if p == nil {
		return all, "", nil
	}
	size, after, err := rpc.Page(p, kind)
	if err != nil {
		return nil, "", err
	}
	if after != "" {
		at, found := slices.BinarySearchFunc(all, after, func(e T, after string) int { return order(key(e), after) })
		if found {
			at++
		}
		all = all[at:]
	}
	if len(all) <= size {
		return all, "", nil
	}
	return all[:size], rpc.PageToken(kind, key(all[size-1])), nil
}

type pageReader = func(context.Context, *metadata.Segment) (metadata.Page, error)

// selectSegments returns the requested page of a topic's segments, including folded ones. It visits
// none of other pages.
func selectSegments(
	ctx context.Context, p *v1.PageRequest, first string, t *metadata.Topic, read pageReader,
) (items []*metadata.Segment, next string, err error) {
	within := t.UID.String() + "/"
	key := func(seg *metadata.Segment) string { // of the entry's last segment
		return strings.TrimPrefix(storage.SegmentID{Range: seg.ID.Range, Seq: seg.LastSeq()}.String(), within)
	}
	size, after, err := rpc.Page(p, "s:"+within)
	if err != nil {
		return nil, "", err
	}
	minOrder := 1 // of the comparison with after
	if after == "" && first != "" {
		var ours bool
		if after, ours = strings.CutPrefix(first, within); !ours {
			return nil, "", rpc.Fail(
				v1.Reason_INVALID_ARGUMENT,
				nil,
				"first_segment is not a segment of topic %s",
				t.Name,
			)
		}
		minOrder = 0
	}
	follows := func(seg *metadata.Segment) bool { return compareNumericIDs(key(seg), after) >= minOrder }
	for _, r := range t.Ranges() {
		rest := r.Sealed[sort.Search(len(r.Sealed), func(i int) bool { return follows(r.Sealed[i]) }):]
		for _, seg := range rest {
			if seg.State != metadata.SegmentFolded || len(items) == size { // one more only shows that there is more
				items = append(items, seg)
			} else if folded, err := read(ctx, seg); err == nil {
				from := sort.Search(folded.Len(), func(i int) bool { return follows(folded.At(i)) })
				for i := from; i < folded.Len() && len(items) <= size; i++ {
					items = append(items, folded.At(i))
				}
			} else if _, bad := errors.AsType[*page.Error](err); bad && seg.DeleteTime() != 0 {
				continue // its segments have expired, so the page is not rebuilt
			} else if len(items) > 0 { // the next request reports it
				return items, rpc.PageToken("s:"+within, key(items[len(items)-1])), nil
			} else {
				return nil, "", err
			}
			if len(items) > size {
				break
			}
		}
		if r.Open != nil && follows(r.Open) {
			items = append(items, r.Open)
		}
		if len(items) > size {
			return items[:size], rpc.PageToken("s:"+within, key(items[size-1])), nil
		}
	}
	return items, "", nil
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
