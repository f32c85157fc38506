package restore

import (
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/services/tier/rebuild"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
)

const (
	// listingLifetime covers the plans of a long history, and the operator's confirmation.
	listingLifetime = 15 * time.Minute
	// maxListingItems bounds the cached listings to about 20 MB. An intact topic takes one item,
	// and one more for each page.
	maxListingItems = 50_000
)

// listing is the result of comparing a manifest with a bucket. It is immutable. An object that it
// lacks never becomes a hole without another request (INV-B22).
type listing struct {
	intact   map[storage.SegmentID][]manifest.Segment // the folded entries that stay as they are
	absent   map[string]bool                          // the keys that plain entries name in vain
	unlisted []rebuild.Object
	time     time.Time
}

func (l *listing) countItems() int {
	if l == nil {
		return 0
	}
	return 1 + len(l.intact) + len(l.absent) + len(l.unlisted)
}

func summarizeStripes(m indexedManifest, stripes []*stripe) *listing {
	out := &listing{intact: map[storage.SegmentID][]manifest.Segment{}, absent: map[string]bool{}, time: time.Now()}
	found := map[string]bool{}
	for _, s := range stripes {
		out.unlisted = append(out.unlisted, s.found.unlisted...)
		for _, key := range s.found.named {
			found[key] = true
		}
		for id, entries := range s.checked {
			if len(entries) == 1 && entries[0].Folded != nil {
				out.intact[id] = entries
			}
		}
	}
	for key := range m.named {
		if !found[key] {
			out.absent[key] = true
		}
	}
	return out
}

// findIncomplete returns the keys under which an upload that m does not record could fill a hole.
func (l *listing) findIncomplete(m *manifest.Topic) (out []interval) {
	unlistedEnds := map[storage.RangeID]storage.End{}
	for _, r := range m.Ranges {
		unlistedEnds[r.ID] = r.SealedEnd
		for _, s := range r.Segments {
			if s.HasData() && s.Object == nil && s.End.Holds(r.Start) {
				out = append(out, findInterval(m, r.ID, &s))
			}
		}
	}
	for _, o := range l.unlisted { // they are in the order of their offsets
		r := o.Name.Segment.Range
		gap := manifest.Segment{Base: unlistedEnds[r].Next(), End: storage.EndBefore(o.Name.Base)}
		if gap.End.Holds(gap.Base) {
			out = append(out, findInterval(m, r, &gap))
		}
		unlistedEnds[r] = max(unlistedEnds[r], o.End)
	}
	return out
}

// listingID includes the restore, because an operator repeats a plan to see what has changed.
type listingID struct {
	restore, url string
	manifest     manifest.Ref
}

// listingCache lets the plans and the import of one restore share a listing. It ignores an ID
// without a restore, and may then be nil.
type listingCache struct {
	mu      sync.Mutex
	entries lru.Map[listingID, *listing]
	items   int
}

func (c *listingCache) get(id listingID) *listing {
	if id.restore == "" {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.evict()
	return c.entries.Peek(id) // the entries stay in the order of their age
}

func (c *listingCache) put(id listingID, l *listing) {
	if id.restore == "" || l.countItems() > maxListingItems {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.items += l.countItems() - c.entries.Remove(id).countItems()
	c.entries.Put(id, l)
	c.evict()
}

// evict applies the limits of size and age. Called with mu held.
func (c *listingCache) evict() {
	for c.items > maxListingItems || (c.items > 0 && time.Since(c.entries.Oldest().time) > listingLifetime) {
		c.items -= c.entries.RemoveOldest().countItems()
	}
}
