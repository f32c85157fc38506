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
	f := committedFrontier(t, g)
	isRange := strings.Contains(req.GetSkip(), "/") // record IDs are in base64url
	var before frontier.Position
	if isRange {
		before, err = findRangeToSkip(f, req)
	} else {
		before, err = s.findRecordToSkip(ctx, t, f, req)
	}
	if err != nil {
		return nil, err
	}
	record, after, err := s.readNextRecord(ctx, t, before)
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
	change := group.Change{Kind: group.Skip, Start: []frontier.Position{before, after}, Force: req.GetForce()}
	return out, s.applyReset(ctx, t, req, change, out)
}

// findRangeToSkip returns the committed position of the range that a request names.
func findRangeToSkip(committed frontier.Frontier, req *v1.ResetGroupRequest) (none frontier.Position, _ error) {
	if !req.GetDryRun() {
		return none, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "`skip` accepts a range ID only with `dry_run`, "+
			"because a retry would skip a second record: send the ID of the record that the dry run returns")
	}
	i := slices.IndexFunc(
		committed.Positions,
		func(p frontier.Position) bool { return p.Range.String() == req.GetSkip() },
	)
	if i < 0 {
		return none, rpc.Fail(
			v1.Reason_CONFLICT,
			nil,
			"the group has no position in range %.80q: `%s` lists its ranges",
			req.GetSkip(),
			shell.FormatGroupCommand("describe", req.GetTopic(), req.GetGroup()),
		)
	}
	return committed.Positions[i], nil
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

// readNextRecord returns the first record of a range from a position on, and the position after it.
func (s *Service) readNextRecord(
	ctx context.Context, t *metadata.Topic, at frontier.Position,
) (*v1.FetchedRecord, frontier.Position, error) {
	from := frontier.Frontier{Topic: t.UID, Positions: []frontier.Position{at}}
	asMember := fetch.Part{Cursor: func(frontier.Frontier, int) (string, error) { return "", nil }} // to get spans
	page, err := s.deps.Fetch.Page(ctx, t, from, &v1.FetchRequest{MaxRecords: 1, Encoding: v1.Encoding_TEXT}, asMember)
	if err != nil {
		return nil, at, err
	}
	if len(page.GetRecords()) == 0 {
		return nil, at, rpc.Fail(v1.Reason_CONFLICT, nil,
			"the group has committed all records of range %s, so there is none to skip", at.Range)
	}
	at.Offset = storage.Offset(page.GetSpans()[0].GetOffset() + 1)
	return page.GetRecords()[0], at, nil
}
