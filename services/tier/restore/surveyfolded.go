package restore

import (
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
)

// unfoldForMerge unfolds those segments of a topic's newest state about which the survivor or the
// buckets know something else. It reads no other page: the running cluster audits them.
func (s *Survey) unfoldForMerge(ctx context.Context, uid storage.TopicUID, open OpenFunc) {
	found, own := s.topics[uid], s.findOwnTopic(uid)
	state := found.newestState(s.survivor.Root.Cluster, own)
	if state == nil || state.State == manifest.TopicDeleting || !hasLiveFolded(state) {
		return
	}
	known := listKnownSegments(state.Cluster, own, found.manifest)
	latest := indexObjects(found.more)
	seqs := map[storage.RangeID][]uint32{}
	for id := range known {
		seqs[id.Range] = append(seqs[id.Range], id.Seq)
	}
	for id := range latest {
		seqs[id.Range] = append(seqs[id.Range], id.Seq)
	}
	for _, all := range seqs {
		slices.Sort(all)
	}
	// The callback never fails: an entry whose page is unreadable stays as it is.
	found.unfolded, _ = replaceFolded(state, func(folded *metadata.Segment) ([]manifest.Segment, error) {
		r := folded.ID.Range
		whole := []manifest.Segment{manifests.FromSegment(folded)}
		if i, _ := slices.BinarySearch(seqs[r], folded.ID.Seq); i == len(seqs[r]) || seqs[r][i] > folded.LastSeq() {
			return whole, nil
		}
		p, err := s.readPage(ctx, state, folded, open)
		if err != nil {
			s.notes = append(s.notes, fmt.Sprintf("topic %s: segments %d to %d of range %s are recovered "+
				"without comparing them with the survivor: %v", state.Name, folded.ID.Seq, folded.LastSeq(), r, err))
			return whole, nil
		}
		return unfoldWhere(p, folded.Folded().Bucket, func(seg *manifest.Segment) (bool, error) {
			id := storage.SegmentID{Range: r, Seq: seg.Seq}
			return known[id] || supersedes(latest[id], seg), nil
		})
	})
}

// listKnownSegments returns the segments that a merge compares one by one: those of which the
// survivor knows replicas, and the last plain one of each range on either side, which differs if
// the histories have diverged. own and m may be nil.
func listKnownSegments(cluster storage.ClusterID, own *metadata.Topic, m *manifest.Topic) map[storage.SegmentID]bool {
	out := map[storage.SegmentID]bool{}
	if own == nil || m == nil {
		return out
	}
	for _, r := range own.Ranges() {
		for _, seg := range r.Sealed {
			if seg.HasData() && len(seg.Replicas) > 0 {
				out[seg.ID] = true
			}
		}
		if r.Open != nil {
			out[r.Open.ID] = true
		}
	}
	for _, r := range slices.Concat(manifests.FromTopic(cluster, own).Ranges, m.Ranges) {
		for _, seg := range slices.Backward(r.Segments) {
			if seg.State == manifest.SegmentSealed {
				out[storage.SegmentID{Range: r.ID, Seq: seg.Seq}] = true
				break
			}
		}
	}
	return out
}

// readPage reads the page of a folded entry of m from the bucket that the entry names.
func (s *Survey) readPage(
	ctx context.Context, m *manifest.Topic, folded *metadata.Segment, open OpenFunc,
) (metadata.Page, error) {
	url := s.survivor.Root.Location(folded.Folded().Bucket).URL
	b, err := open(ctx, url)
	if err != nil {
		return metadata.Page{}, err
	}
	p, found, err := readPage(ctx, b, url, m, folded)
	if err == nil && !found {
		err = fmt.Errorf("their page in %s is missing or corrupt: %w", url, storage.ErrCorrupt)
	}
	return p, err
}
