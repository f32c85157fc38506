package groups

import (
	"context"
	"fmt"
	"slices"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/shell"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/storage"
)

// skipRecord is ResetGroup for a request with `skip`.
func (s *Service) skipRecord(ctx context.Context, req *v1.ResetGroupRequest) (*v1.ResetGroupResponse, error) {
	t, g, err := s.deps.Records.ReadGroup(ctx, req.GetTopic(), req.GetGroup())
	switch {
	case err != nil:
		return nil, err
	case g == nil:
		return nil, groupNotFoundError(req.GetTopic(), req.GetGroup())
	case g.IsKafka():
		return nil, rpc.Fail(v1.Reason_CONFLICT, nil, "group %.250q is a Kafka group: reset its partition to the "+
			"offset after the record, or run `%s`",
			req.GetGroup(), shell.FormatGroupCommand("reset", t.Name, req.GetGroup(), "--skip", "PARTITION"))
	}
	// A group without members stays at the end of a range that has been split or merged since.
	stored := committedFrontier(t, g)
	f := committedFrontier(t, g)
	hasSuccessors := f.Resolve(metadata.Lineage{Topic: t})
	isRange := strings.Contains(req.GetSkip(), "/") // record IDs are in base64url
	var candidates []frontier.Position
	if isRange {
		candidates, err = findRangeToSkip(stored, f, req)
	} else {
		candidates = make([]frontier.Position, 1)
		candidates[0], err = s.findRecordToSkip(ctx, t, f, req)
	}
	if err != nil {
		return nil, err
	}
	record, before, after, err := s.readFirstRecord(ctx, t, candidates)
	if err != nil {
		return nil, err
	}
	// Retention or compaction can remove the record between the two reads.
	if !isRange && record.GetId() != req.GetSkip() {
		return nil, recordNotWaitingError(req)
	}
	f.Advance(after, metadata.Lineage{Topic: t})
	lag := measureLag(t, f, s.deps.Fetch.ReadEnds(ctx, t))
	out := &v1.ResetGroupResponse{Skipped: record, Lag: encodeLag(lag.total), Expired: lag.total.Expired}
	if out.Cursor, err = f.Token(); err != nil {
		return nil, err
	}
	if hasSuccessors && !req.GetDryRun() { // any change moves the group to them, and Skip needs it there
		if _, err := s.deps.Records.ChangeGroup(ctx, metadata.GroupChange{
			TopicName: t.Name, Topic: t.UID, Group: req.GetGroup(), Change: group.Change{Kind: group.Rebalance},
		}); err != nil {
			return nil, fmt.Errorf("reset group %.250q: %w", req.GetGroup(), err)
		}
	}
	change := group.Change{Kind: group.Skip, Start: []frontier.Position{before, after}, Force: req.GetForce()}
	return out, s.applyReset(ctx, t, req, change, out)
}

// findRangeToSkip returns the position in the range that a request names or, if the group has
// finished that range, the positions in its successors. resolved is stored with those successors.
func findRangeToSkip(stored, resolved frontier.Frontier, req *v1.ResetGroupRequest) ([]frontier.Position, error) {
	if !req.GetDryRun() {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "`skip` accepts a range ID only with `dry_run`, "+
			"because a retry would skip a second record: send the ID of the record that the dry run returns")
	}
	for _, p := range slices.Concat(resolved.Positions, stored.Positions) {
		if p.Range.String() == req.GetSkip() {
			from, to := resolved.FindOverlap(p.Slice)
			return resolved.Positions[from:to], nil
		}
	}
	return nil, rpc.Fail(v1.Reason_CONFLICT, nil, "the group has no position in range %.80q: `%s` lists its ranges",
		req.GetSkip(), shell.FormatGroupCommand("describe", req.GetTopic(), req.GetGroup()))
}

// findRecordToSkip returns the committed position whose next record is the one that a request
// names.
func (s *Service) findRecordToSkip(
	ctx context.Context, t *metadata.Topic, committed frontier.Frontier, req *v1.ResetGroupRequest,
) (none frontier.Position, _ error) {
	found, err := s.deps.Fetch.FindRecord(ctx, t, committed, req.GetSkip())
	switch {
	case err != nil:
		return none, err
	case found == nil:
		return none, recordNotWaitingError(req)
	case found.Earlier > 0:
		details := map[string]string{"range": found.From.Range.String(), "earlier_records": fmt.Sprint(found.Earlier)}
		return none, rpc.Fail(v1.Reason_CONFLICT, details, "record %s is number %d of the uncommitted records of "+
			"range %s, and a group can skip only the first. Run a consumer that commits each record, such as one with "+
			"a page size of 1, until it stops at this one. Then skip it", req.GetSkip(), found.Earlier+1, found.From.Range)
	}
	return found.From, nil
}

func recordNotWaitingError(req *v1.ResetGroupRequest) error {
	return rpc.Fail(v1.Reason_CONFLICT, nil, "no range of the group waits at record %.80q: it may already be "+
		"committed or skipped. `%s` shows the record at which a range waits", req.GetSkip(),
		shell.FormatGroupCommand("reset", req.GetTopic(), req.GetGroup(), "--skip", "RANGE", "--dry-run"))
}

// readFirstRecord returns the next record at the first position that has one in its range, with
// the positions before and after it.
func (s *Service) readFirstRecord(
	ctx context.Context, t *metadata.Topic, positions []frontier.Position,
) (_ *v1.FetchedRecord, before, after frontier.Position, _ error) {
	asMember := fetch.Part{Cursor: func(frontier.Frontier, int) (string, error) { return "", nil }} // to get spans
	for _, before = range positions {
		from := frontier.Frontier{Topic: t.UID, Positions: []frontier.Position{before}}
		req := &v1.FetchRequest{MaxRecords: 1, Encoding: v1.Encoding_TEXT}
		page, err := s.deps.Fetch.Page(ctx, t, from, req, asMember)
		if err != nil {
			return nil, before, before, err
		}
		if len(page.GetRecords()) > 0 {
			after = before
			after.Offset = storage.Offset(page.GetSpans()[0].GetOffset() + 1)
			return page.GetRecords()[0], before, after, nil
		}
	}
	return nil, before, before, rpc.Fail(v1.Reason_CONFLICT, nil,
		"the group has committed all records of range %s, so there is none to skip", before.Range)
}
