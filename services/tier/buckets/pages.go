package buckets

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/coldread"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/page"
)

const (
	// pageTimeout limits the download of a page.
	pageTimeout = 30 * time.Second
	// cachedPageOverhead is the cost of a cached page's key and bookkeeping, in entries.
	cachedPageOverhead = 8
	// maxBadPages bounds the list of missing and corrupt pages.
	maxBadPages = 1000
)

// maxCachedEntries bounds the page cache to about 21 MB.
var maxCachedEntries = sizes.Get("fold.cached-entries", 128*page.MaxEntries)

// ReadPage downloads and verifies a page from any bucket, without the cache. url is used only in
// errors. Errors: *page.Error (missing, corrupt or foreign), *coldread.UnreachableError, which
// matches storage.ErrUnavailable, and storage.ErrNewerFormat.
func ReadPage(ctx context.Context, b objectstore.Bucket, url, key string, ref page.Ref) (*page.Page, error) {
	ctx, cancel := context.WithTimeout(ctx, pageTimeout)
	defer cancel()
	var file []byte
	body, _, err := b.Get(ctx, key, objectstore.Whole)
	if err == nil {
		file, err = io.ReadAll(io.LimitReader(body, page.MaxBytes+1))
		err = errors.Join(err, body.Close())
	}
	var p *page.Page
	if err == nil {
		p, err = page.Decode(file, ref)
	}
	switch {
	case err == nil:
		return p, nil
	case errors.Is(err, objectstore.ErrNotFound):
		return nil, &page.Error{Bucket: url, Key: key}
	case errors.Is(err, storage.ErrCorrupt):
		return nil, &page.Error{Bucket: url, Key: key, Cause: err}
	case errors.Is(err, storage.ErrNewerFormat):
		return nil, fmt.Errorf("page %q: %w", key, err)
	}
	// Not wrapped: an invalid store request would read as the caller's fault.
	why := fmt.Errorf("read page %q: %w: %s", key, storage.ErrUnavailable, err.Error())
	return nil, &coldread.UnreachableError{Bucket: url, Why: why}
}

// WritePage stores a page and reads it back. The key depends only on the content, so this is
// idempotent. It overwrites only a corrupt copy, because the metadata may refer to an existing one.
// Errors: those of ReadPage, storage.ErrInvalid.
func (bs *Buckets) WritePage(ctx context.Context, b *Bucket, p *page.Page) (page.Ref, error) {
	file, ref, err := p.Encode()
	if err != nil {
		return ref, err
	}
	key := ref.Key(bs.Cluster, p.Range)
	for _, ifAbsent := range []bool{true, false} {
		opts := objectstore.PutOptions{IfAbsent: ifAbsent, Metadata: true}
		_, err = b.Put(ctx, key, objectstore.ContentOf(file), opts)
		if err != nil && !objectstore.Exists(err) {
			return ref, fmt.Errorf("write page: %w: %w", storage.ErrUnavailable, err)
		}
		if _, err = ReadPage(ctx, b, b.URL, key, ref); !errors.Is(err, storage.ErrCorrupt) {
			break
		}
	}
	return ref, err
}

// PageKey returns the object key of a folded entry's page.
func (bs *Buckets) PageKey(folded *metadata.Segment) string {
	f, cluster, r := folded.Folded(), bs.Cluster, folded.ID.Range
	if f.Origin != nil {
		cluster, r.Topic = f.Origin.Cluster, f.Origin.Topic
	}
	return f.Page.Key(cluster, r)
}

// Page returns the segments of a folded entry, through a bounded cache. Concurrent calls share one
// download. Errors: those of ReadPage. An error never means that the segments do not exist.
func (bs *Buckets) Page(ctx context.Context, folded *metadata.Segment) (metadata.Page, error) {
	if p, ok := bs.CachedPage(folded); ok {
		return p, nil
	}
	return bs.CheckPage(ctx, folded)
}

// CachedPage is like Page, but reports false instead of reading from the bucket.
func (bs *Buckets) CachedPage(folded *metadata.Segment) (metadata.Page, bool) {
	if p := bs.pages.get(folded.Folded().Page); p != nil {
		return folded.WithPage(p)
	}
	return metadata.Page{}, false
}

// CheckPage is like Page, but always reads from the bucket. It updates BadPages.
func (bs *Buckets) CheckPage(ctx context.Context, folded *metadata.Segment) (metadata.Page, error) {
	f, key := folded.Folded(), bs.PageKey(folded)
	url := bs.topics.Location(f.Bucket).URL
	b, err := bs.Get(ctx, f.Bucket)
	if err != nil {
		return metadata.Page{}, &coldread.UnreachableError{Bucket: url, Why: err}
	}
	for {
		shared := true
		done := bs.pages.reading.DoChan(url+" "+key, panics.AsError(func() (any, error) {
			shared = false
			p, err := ReadPage(ctx, b, url, key, f.Page)
			if err != nil && ctx.Err() != nil {
				return nil, errors.Join(err, errReaderLeft)
			}
			if bs.pages.record(folded.ID, f.Page, p, err) {
				bs.log.ErrorContext(ctx, "a page is missing or corrupt", "segment", folded.ID.String(), "error", err)
			}
			return p, err
		}))
		select {
		case <-ctx.Done():
			why := fmt.Errorf("read page %q: %w: %w", key, storage.ErrUnavailable, context.Cause(ctx))
			return metadata.Page{}, &coldread.UnreachableError{Bucket: url, Why: why}
		case r := <-done:
			panics.Raise(r.Err)
			if r.Err == nil {
				return bs.bindPage(folded, r.Val.(*page.Page))
			}
			if !shared || !errors.Is(r.Err, errReaderLeft) {
				return metadata.Page{}, r.Err
			}
		}
	}
}

// errReaderLeft tells the calls that share a download to start their own.
var errReaderLeft = errors.New("the request ended")

func (bs *Buckets) bindPage(folded *metadata.Segment, p *page.Page) (metadata.Page, error) {
	bound, ok := folded.WithPage(p)
	if !ok {
		return metadata.Page{}, &page.Error{
			Bucket: bs.topics.Location(folded.Folded().Bucket).URL, Key: bs.PageKey(folded),
			Cause: errors.New("it does not hold the segments that the metadata expects"),
		}
	}
	return bound, nil
}

// Segment is like Topic.Segment, but also finds a folded or compacted segment. Errors: those of
// Page.
func (bs *Buckets) Segment(ctx context.Context, t *metadata.Topic, id storage.SegmentID) (*metadata.Segment, error) {
	folded := t.FoldedAt(id)
	if folded == nil {
		return t.SegmentOrCompacted(id), nil
	}
	p, err := bs.Page(ctx, folded)
	if err != nil {
		return nil, err
	}
	return p.Segment(id.Seq), nil
}

// BadPages returns the pages that the metadata refers to and that this broker found missing or
// corrupt when it last read them, by key.
func (bs *Buckets) BadPages() (out []*page.Error) {
	bs.pages.mu.Lock()
	bad := maps.Clone(bs.pages.bad)
	bs.pages.mu.Unlock()
	for ref, found := range bad {
		if t := bs.topics.Active(found.rng.Topic); t != nil && t.Range(found.rng) != nil &&
			slices.ContainsFunc(t.Range(found.rng).Sealed, func(seg *metadata.Segment) bool {
				return seg.Folded() != nil && seg.Folded().Page == ref && seg.DeleteTime() == 0
			}) {
			out = append(out, found.err)
			continue
		}
		bs.pages.mu.Lock()
		delete(bs.pages.bad, ref)
		bs.pages.mu.Unlock()
	}
	slices.SortFunc(out, func(a, b *page.Error) int { return strings.Compare(a.Key, b.Key) })
	return out
}

// pageCache holds the most recently used pages, and the failed reads. Pages are keyed by hash, so
// none is ever stale.
type pageCache struct {
	reading singleflight.Group

	mu      sync.Mutex
	byRef   lru.Map[page.Ref, *page.Page]
	entries int
	bad     map[page.Ref]badPage
}

type badPage struct {
	rng storage.RangeID
	err *page.Error
}

func (c *pageCache) get(ref page.Ref) *page.Page {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.byRef.Get(ref)
}

// record stores the result of a download, and reports whether it is a new finding of a bad page.
func (c *pageCache) record(id storage.SegmentID, ref page.Ref, p *page.Page, err error) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.bad == nil {
		c.bad = map[page.Ref]badPage{}
	}
	if fault, ok := errors.AsType[*page.Error](err); ok {
		_, known := c.bad[ref]
		if !known && len(c.bad) >= maxBadPages {
			return false
		}
		c.bad[ref] = badPage{id.Range, fault}
		return !known
	}
	if err != nil {
		return false
	}
	delete(c.bad, ref)
	if c.byRef.Peek(ref) == nil {
		c.byRef.Put(ref, p)
		c.entries += len(p.Entries) + cachedPageOverhead
	}
	for c.entries > maxCachedEntries {
		c.entries -= len(c.byRef.RemoveOldest().Entries) + cachedPageOverhead
	}
	return false
}
