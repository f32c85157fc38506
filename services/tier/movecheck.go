package tier

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/sweep"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/page"
)

// moveCheck compares metadata entries with the destination of a bucket move.
type moveCheck struct {
	buckets    *buckets.Buckets
	url        string // of the destination
	target     objectstore.Window
	out        *Moved
	sourceDown bool // it is not asked again, because each attempt would time out
}

// checkEntry adds an entry to the result, noting its objects and page if they are missing.
func (c *moveCheck) checkEntry(ctx context.Context, seg *metadata.Segment) error {
	f := seg.Folded()
	if f == nil {
		c.out.Segments++
		c.out.Bytes += seg.Object.Bytes
		return c.checkObject(ctx, seg)
	}
	c.out.Segments += int(f.Segments)
	c.out.Bytes += f.ObjectBytes
	p, err := c.checkPage(ctx, seg)
	for i := 0; err == nil && i < p.Len(); i++ {
		if s := p.At(i); s.Object != nil {
			err = c.checkObject(ctx, s)
		}
	}
	return err
}

// checkPage reads a page from the destination or, after noting that it is missing, from the source.
// The result is empty if neither has it.
func (c *moveCheck) checkPage(ctx context.Context, folded *metadata.Segment) (metadata.Page, error) {
	key := c.buckets.PageKey(folded)
	all, err := buckets.ReadPage(ctx, c.target.Bucket, c.url, key, folded.Folded().Page)
	why := "page is corrupt at the destination"
	if err == nil {
		if p, ok := folded.WithPage(all); ok {
			return p, nil
		}
	} else if bad, ok := errors.AsType[*page.Error](err); !ok {
		return metadata.Page{}, err
	} else if bad.Cause == nil {
		why = "page not found"
	}
	var p metadata.Page
	if !c.sourceDown {
		p, err = c.buckets.Page(ctx, folded)
		c.sourceDown = errors.Is(err, storage.ErrUnavailable)
	}
	if p.Len() == 0 {
		why += fmt.Sprintf("; its %d segments were not checked", folded.Folded().Segments)
	}
	c.out.Missing.Add(sweep.Item{Key: key, Why: why})
	return p, nil
}

func (c *moveCheck) checkObject(ctx context.Context, seg *metadata.Segment) error {
	cluster, topic := c.buckets.Cluster, seg.ID.Range.Topic
	if o := seg.Object.Origin; o != nil {
		cluster, topic = o.Cluster, o.Topic
	}
	key := c.buckets.Key(seg)
	size, err := c.target.Size(ctx, tiering.TopicPrefix(cluster, topic), key)
	if err != nil {
		return fmt.Errorf("%w: %w", storage.ErrUnavailable, err)
	}
	if size == int64(seg.Object.Bytes) {
		return nil
	}
	why := "not found"
	if size >= 0 {
		why = fmt.Sprintf("has %d bytes at the destination", size)
	}
	if len(seg.Replicas) > 0 {
		why += "; local replicas exist"
	}
	c.out.Missing.Add(sweep.Item{Key: key, Bytes: int64(seg.Object.Bytes), Why: why})
	return nil
}
