package backup

import (
	"context"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/tiering/watermark"
)

// listBehindByControls names the tiered topics that are pending in w, although none of their records
// is known to await an upload. A wrong result only adds or omits a flush: w stays true.
func (s *Service) listBehindByControls(ctx context.Context, w *watermark.Watermark) (names []string) {
	var pending []*metadata.Topic
	for _, marked := range w.Topics {
		if t := s.topics.Active(marked.UID); marked.Pending && t != nil && s.findHome(t) != "" {
			pending = append(pending, t)
		}
	}
	served := s.deps.ReadServedEnds(ctx, listOpenSegments(pending))
	for _, t := range pending {
		if !slices.ContainsFunc(t.Ranges(), func(r *metadata.Range) bool { return hasRecordsToUpload(r, served) }) {
			names = append(names, t.Name)
		}
	}
	return names
}

// hasRecordsToUpload reports whether more than control batches are known to await an upload.
func hasRecordsToUpload(r *metadata.Range, served Ends) bool {
	for _, seg := range r.Sealed {
		if awaitsUpload(seg) && !seg.HasOnlyControls() {
			return true
		}
	}
	if r.Open == nil {
		return false
	}
	end, controls, err := served(r.Open.ID)
	if err != nil { // the watermark has just got its end, so it is probably being sealed
		return false
	}
	firstRecord := r.Open.Base
	for slices.Contains(controls, firstRecord) {
		firstRecord++
	}
	return end.Holds(firstRecord)
}
