package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/watermark"
)

// openingTime is how long a primary may lack a segment before it is presumed to have lost it.
const openingTime = 3 * time.Second

func newBackoff() pause.Backoff {
	return pause.Backoff{First: 20 * time.Millisecond, Max: time.Second}
}

// cluster implements watermark.Cluster for one watermark.
type cluster struct {
	*Service
	// homes has the bucket's URL for each tiered topic of the last ReadEnds.
	homes map[storage.TopicUID]string
	// behind names the topics whose bucket seems to lack only control batches. A mistake only adds
	// or omits a flush, and the watermark stays true.
	behind []string
}

// Now implements watermark.Cluster.
func (c *cluster) Now() storage.Time { return c.topics.Now() }

// ReadEnds implements watermark.Cluster.
func (c *cluster) ReadEnds(ctx context.Context, onlyTransactional bool) ([]watermark.Topic, error) {
	all, err := c.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return nil, err
	}
	var tiered []*metadata.Topic
	var others []watermark.Topic
	c.homes = map[storage.TopicUID]string{}
	for t := range all.Topics() {
		if t.State != metadata.TopicActive || t.IsStaging() || (onlyTransactional && t.Transactions == 0) {
			continue
		}
		if url := c.findHome(t); url != "" {
			tiered, c.homes[t.UID] = append(tiered, t), url
			continue
		}
		// Its primaries are not asked, so that it cannot delay the watermark.
		others = append(others, watermark.Topic{UID: t.UID, Transactions: uint32(t.Transactions), Pending: true})
	}
	out, behind, err := c.describeTopics(ctx, tiered)
	c.behind = behind
	return append(out, others...), err
}

// describeTopics returns the ends of topics that come from a linearizable read. No later segment
// existed at that read, so the primaries need not contact a quorum. For behind, see cluster.
func (s *Service) describeTopics(
	ctx context.Context, all []*metadata.Topic,
) (out []watermark.Topic, behind []string, _ error) {
	ends, err := s.awaitEnds(ctx, listOpenSegments(all))
	if err != nil {
		return nil, nil, err
	}
	hasRecordsToUpload := func(r *metadata.Range) bool {
		return ends[r.ID].hasRecords || slices.ContainsFunc(r.Sealed, awaitsUploadOfRecords)
	}
	out = make([]watermark.Topic, len(all))
	for i, t := range all {
		out[i] = watermark.Topic{UID: t.UID, Name: t.Name, Transactions: uint32(t.Transactions)}
		for _, r := range t.Ranges() {
			if end := max(r.SealedEnd, ends[r.ID].end); end > 0 {
				out[i].Ranges = append(out[i].Ranges, watermark.Range{ID: r.ID, End: end})
				out[i].Pending = out[i].Pending || findUploadedEnd(r) < end
			}
		}
		if out[i].Pending && !slices.ContainsFunc(t.Ranges(), hasRecordsToUpload) {
			behind = append(behind, t.Name)
		}
	}
	return out, behind, nil
}

func awaitsUploadOfRecords(seg *metadata.Segment) bool {
	return awaitsUpload(seg) && !seg.HasOnlyControls()
}

func listOpenSegments(all []*metadata.Topic) (open []*metadata.Segment) {
	for _, t := range all {
		for _, r := range t.Owners() {
			if r.Open != nil {
				open = append(open, r.Open)
			}
		}
	}
	return open
}

// openEnd is the committed end of a segment that was open.
type openEnd struct {
	end        storage.End
	hasRecords bool // it is known to have more than control batches
}

// findFirstRecord returns a segment's first offset that is not that of a control batch.
func findFirstRecord(seg *metadata.Segment, controls []storage.Offset) storage.Offset {
	first := seg.Base
	for slices.Contains(controls, first) {
		first++
	}
	return first
}

// awaitEnds waits until each segment's primary has reported its end, or its seal is recorded.
func (s *Service) awaitEnds(ctx context.Context, open []*metadata.Segment) (map[storage.RangeID]openEnd, error) {
	ends := map[storage.RangeID]openEnd{}
	began, backoff := time.Now(), newBackoff()
	for {
		served := s.deps.ReadServedEnds(ctx, open)
		open = slices.DeleteFunc(open, func(seg *metadata.Segment) bool {
			end, controls, err := served(seg.ID)
			isKnown := err == nil
			if !isKnown {
				end, isKnown = s.findSealedEnd(seg.ID)
			}
			if !isKnown && errors.Is(err, storage.ErrUnknownSegment) && time.Since(began) >= openingTime {
				s.deps.RequestSeal(seg.ID)
			}
			ends[seg.ID.Range] = openEnd{end: end, hasRecords: err == nil && end.Holds(findFirstRecord(seg, controls))}
			return isKnown
		})
		if len(open) == 0 {
			return ends, nil
		}
		if pause.For(ctx, backoff.Next()) != nil {
			id := open[0].ID.Range
			name := id.Topic.String()
			if t := s.topics.Active(id.Topic); t != nil {
				name = t.Name
			}
			return nil, fmt.Errorf("the end of range %s of topic %s is unknown: see `malachi range list --blocked`: %w",
				id, name, storage.ErrUnavailable)
		}
	}
}

// findSealedEnd returns an end that covers a segment, if the cache shows it as sealed or deleted.
func (s *Service) findSealedEnd(id storage.SegmentID) (_ storage.End, ok bool) {
	t, err := s.topics.CachedActiveTopic(id.Range.Topic)
	if err != nil {
		return 0, errors.Is(err, storage.ErrTopicNotFound)
	}
	r := t.Range(id.Range)
	if r == nil || r.NextSegment <= id.Seq || (r.Open != nil && r.Open.ID == id) {
		return 0, false
	}
	return r.SealedEnd, true
}

// AwaitPublished implements watermark.Cluster.
func (c *cluster) AwaitPublished(ctx context.Context) error {
	return c.awaitPublished(ctx, func(*transaction.Record) bool { return true })
}

// awaitPublished waits for the wanted transactions that have committed.
func (s *Service) awaitPublished(ctx context.Context, isWanted func(*transaction.Record) bool) error {
	table, err := s.deps.ReadTransactions(ctx)
	if err != nil {
		return err
	}
	backoff := newBackoff()
	for _, r := range slices.Collect(table.Unfinished("")) {
		for r.State == transaction.Committing && isWanted(r) && table.Find(r.ID).Commit == r.Commit {
			if pause.For(ctx, backoff.Next()) != nil {
				return fmt.Errorf("a committed transaction is not published yet: see `malachi transaction list`: %w",
					storage.ErrUnavailable)
			}
			if table, err = s.deps.ReadTransactions(ctx); err != nil {
				return err
			}
		}
	}
	return nil
}

// ReadGroups implements watermark.Cluster.
func (c *cluster) ReadGroups(ctx context.Context) (map[storage.TopicUID][]byte, error) {
	all, err := c.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return nil, err
	}
	out := map[storage.TopicUID][]byte{}
	for t, view := range all.TopicsWithGroups() {
		backup := manifest.Groups{Cluster: c.buckets.Cluster, Topic: t.UID, Version: 1}
		view.GroupsOf(t.UID, "", "", func(name string, g *group.Group) bool {
			backup.Groups = append(backup.Groups, manifests.PositionOf(t.UID, name, g))
			return true
		})
		if out[t.UID], err = backup.Encode(); err != nil {
			return nil, err
		}
	}
	return out, nil
}

// selectFor returns the watermark for one bucket, which has details only of its own topics.
func (c *cluster) selectFor(url string, w *watermark.Watermark) *watermark.Watermark {
	out := &watermark.Watermark{Time: w.Time, Topics: slices.Clone(w.Topics)}
	for i, t := range out.Topics {
		if c.homes[t.UID] != url {
			out.Topics[i] = watermark.Topic{
				UID: t.UID, Transactions: t.Transactions, Elsewhere: true, Pending: t.Pending,
			}
		}
	}
	return out
}
