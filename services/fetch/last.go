package fetch

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"
	"unicode/utf8"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Limits and defaults of ReadLast.
const (
	defaultLastRecords = 100
	maxLastRecords     = 1000
	// maxLastBytes bounds the response. The first record is always returned.
	maxLastBytes = 2 << 20
)

// lastPage collects the records of a ReadLast response, newest first.
type lastPage struct {
	ticket               *admission.Ticket
	filter               *filter.Filter // may be nil
	scope                keyScope
	scanner              *filter.Scanner
	decoding             *decoding // may be nil
	budget               scanBudget
	count, maxValueBytes int
	encoding             v1.Encoding
	binary               bool // the response is binary protobuf
	records              []*v1.FetchedRecord
	bytes, scanned       int
	held                 int  // bytes that were copied from sparse batches
	values               int  // of json payloads, at most
	ended                bool // a record did not fit, or the budget is exhausted
}

func (p *lastPage) full() bool {
	return p.ended || len(p.records) == p.count || p.scanned >= maxScanBytes || p.held >= maxHeldBytes
}

func (p *lastPage) isByKey() bool {
	return p.filter.HasKey() || (p.filter != nil && p.filter.DecodedKey != nil)
}

// wanted returns how many more records to read.
func (p *lastPage) wanted() int {
	if p.filter != nil {
		return math.MaxInt
	}
	return p.count - len(p.records)
}

func (s *Service) parseLastRequest(ctx context.Context, req *v1.ReadLastRequest) (*lastPage, error) {
	r, err := s.parseRequest(ctx, &v1.FetchRequest{
		Encoding: req.GetEncoding(), Filter: req.GetFilter(), Decode: req.GetDecode(), KeyCursor: req.GetKeyCursor(),
	})
	if err != nil {
		return nil, err
	}
	if r.encoding == v1.Encoding_RAW {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "encoding RAW: want TEXT, JSON or DATA")
	}
	p := &lastPage{ticket: admission.From(ctx), encoding: r.encoding, binary: codecOf(ctx) == connect.CodecNameProto}
	p.decoding = s.startDecoding(ctx, req.GetTopic(), &r)
	p.filter, p.scanner = r.Filter, filter.NewScanner(r.Filter)
	p.scope = r.scope
	p.budget.left, _ = p.ticket.Allowance()
	if p.count, err = parseLimit("count", req.GetCount(), defaultLastRecords, maxLastRecords); err != nil {
		return nil, err
	}
	p.maxValueBytes, err = parseLimit("max_value_bytes", req.GetMaxValueBytes(),
		storage.MaxLargeRecordBytes, storage.MaxLargeRecordBytes)
	return p, err
}

// ReadLast returns the newest records of a topic, or those before a cursor.
func (s *Service) ReadLast(ctx context.Context, req *v1.ReadLastRequest) (out *v1.ReadLastResponse, err error) {
	page, err := s.parseLastRequest(ctx, req)
	if err != nil {
		return nil, err
	}
	err = page.ticket.WhileHealthy(ctx, func(ctx context.Context) (err error) {
		out, err = s.readLast(ctx, req, page)
		return err
	})
	page.ticket.Charge(page.scanned)
	report := s.finishDecoding(page.decoding, page.ticket)
	if err == nil {
		out.Decoding = report
	}
	return out, err
}

func (s *Service) readLast(ctx context.Context, req *v1.ReadLastRequest, page *lastPage) (*v1.ReadLastResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, grace)
	defer cancel()
	t, end, err := s.resolveLastEnd(ctx, req.GetTopic(), req.GetBefore(), page)
	if err != nil {
		return nil, err
	}
	release, err := page.ticket.AwaitScan(ctx, s.lastSlots)
	if err != nil {
		return nil, err
	}
	defer release()
	defer func() { page.ticket.Charge(page.scanned) }() // the next scan must see the debt
	out, walk := &v1.ReadLastResponse{}, newBackwardReader(s, t, end, page)
	start, err := page.fill(ctx, walk, out)
	if err != nil && out.ScannedTo != nil { // keep the matches: the next call reports the error
		start, out.Gaps, out.HasOlder, err = new(walk.frontier()), walk.gaps, true, nil
	}
	if page.filter != nil {
		page.scanned = max(page.scanned, walk.readBytes)
		out.ScannedBytes = new(int64(page.scanned))
	}
	if err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return nil, rpc.Fail(v1.Reason_UNAVAILABLE, nil,
			"reading topic %s backwards timed out, because a broker or the bucket is slow: try again", t.Name)
	}
	if err != nil {
		return nil, err
	}
	if start == nil {
		start = &end
	} else { // the walk may have entered the parents of ranges that are trimmed
		skipExpired(t, start)
	}
	slices.Reverse(page.records)
	out.Records = page.records
	if out.StartCursor, err = start.Token(); err != nil {
		return nil, err
	}
	out.Cursor, err = end.Token()
	return out, err
}

// fill walks backwards until the page is full or the topic starts. It returns the position from
// which to continue, or nil if that has not changed.
func (p *lastPage) fill(
	ctx context.Context, walk *backwardReader, out *v1.ReadLastResponse,
) (start *frontier.Frontier, _ error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	overdue := time.AfterFunc(2*grace, cancel)
	defer overdue.Stop()
	for {
		newest, err := walk.findNewest(ctx, p.wanted())
		if err != nil {
			return nil, err
		}
		if out.HasOlder = newest != nil; !out.HasOlder {
			out.Gaps = walk.gaps
		}
		if !out.HasOlder || p.full() {
			return start, nil
		}
		appended, recordsBefore := newest.nextTime(), len(p.records)
		if err := p.addNewest(ctx, walk, newest); err != nil {
			return nil, err
		}
		if p.filter != nil && newest.matchTime == 0 {
			if out.ScannedTo == nil { // there is now progress to return, so do not wait long for more
				overdue.Reset(2 * maxScanTime)
			}
			out.ScannedTo = rpc.Timestamp(appended)
		}
		// An erase marker hides all earlier records of the key, even those that are still stored.
		if newest.found.Erased && newest.found.Last() == nil {
			out.HasOlder, p.ended = false, true
		}
		// The cursor and the gaps are updated together, so that a gap is reported with the page
		// whose cursor passes it.
		if len(p.records) > recordsBefore || p.full() {
			start, out.Gaps = new(walk.frontier()), walk.gaps
		}
		if p.filter != nil && p.full() { // a lookup must not wait for, or fail on, data that it does not need
			return start, nil
		}
	}
}

// resolveLastEnd returns the position from which to read backwards. It always rereads the topic,
// because stale metadata could lack the segments before a cursor.
func (s *Service) resolveLastEnd(
	ctx context.Context, name, before string, page *lastPage,
) (*metadata.Topic, frontier.Frontier, error) {
	t, f, err := s.resolveStart(ctx, name, "", nil, keyScope{})
	if err != nil {
		return nil, f, err
	}
	if before == "" {
		if f, err = s.latestFrontier(ctx, t, page.scanner.MayMatchIn); err == nil {
			err = f.Check()
		}
		page.scope.convert(t, &f)
		skipExpired(t, &f)
		return t, f, err
	}
	if f, err = parseCursor(t, before, page.scope); err != nil {
		return nil, f, badCursor(err)
	}
	for _, p := range f.Positions {
		if r := t.Range(p.Range); r == nil || r.Slice != p.Slice {
			return nil, f, rpc.Fail(v1.Reason_INVALID_CURSOR, nil,
				"before: cannot read backwards from this cursor: use start_cursor of an earlier response")
		}
	}
	unread := f.Select(func(p frontier.Position) bool { return !mayMatchAt(page.scanner, t, p) })
	return t, f, s.CheckOffsets(ctx, t, f, unread)
}

// addNewest adds the matches of a tail that have its next append time, newest first, while they
// fit. It moves the tail back over them.
func (p *lastPage) addNewest(ctx context.Context, walk *backwardReader, t *rangeTail) error {
	// oldest is the oldest append time that this call may add. No other tail has a newer record, so
	// the matches from that time on are in order. The records of a sparse batch keep their own
	// append times, and can be older.
	oldest, exhausted := t.nextTime(), false
	// If the range is one of several partitions, the key can also be in the others.
	sharesKey := walk.key != nil && t.r.KeySlice() != t.r.Slice
	// Scan the last batch, unless matches are left from an earlier scan.
	if h := &t.last().Header; t.found.Last() == nil {
		t.found = filter.Suffix{From: max(h.Base, t.r.FirstVisible())}
		if p.scanner.MayMatch(h) {
			data, err := walk.readLastBatch(ctx, t)
			if err != nil {
				return err
			}
			if t.found, err = p.scanner.ScanLast(h, data, t.found.From, t.offset, p.count-len(p.records)); err != nil {
				return fmt.Errorf("read topic %s, range %s: %w", walk.topic.Name, t.r.ID, err)
			}
		}
		m := t.found.Last()
		isOlderThanBatch := m != nil && 0 < m.AppendTime && m.AppendTime < oldest
		if isOlderThanBatch && sharesKey && len(p.records) == 0 {
			// Another partition can have a later record of the key. This scan must not end the
			// page, or the next page would repeat it. It happens at most once for each range.
			walk.moveTo(t, t.found.End())
			t.matchTime, t.found = m.AppendTime, filter.Suffix{}
			p.ticket.ChargeWork(scanCost(p.scanner, h))
			return nil
		}
		// Older matches wait while other tails are scanned, which reuses the scanner's buffer.
		if h.Kind == batch.KindSparse {
			p.held += t.found.Detach()
		}
		cost := scanCost(p.scanner, h)
		p.scanned += cost
		exhausted = p.filter != nil && (p.budget.spend(cost) || p.decoding.isSpent())
	}
	// A page that ends without a record would leave the cursor before the same matches, and the
	// next page would repeat the scan. So it takes them, even at the cost of the order between
	// ranges. A read by key keeps that order if it can advance anyway, because its first record
	// counts as the key's last value.
	advancesInOrder := sharesKey && t.nextTime() >= oldest
	endsEmpty := (exhausted || p.full()) && len(p.records) == 0
	if endsEmpty && !advancesInOrder {
		oldest = math.MinInt64
	}
	for m := t.found.Last(); m != nil && m.AppendTime >= oldest && len(p.records) < p.count; m = t.found.Last() {
		isHidden, err := p.checkMoved(ctx, walk, t.r, m)
		if err != nil {
			return err
		}
		if isHidden {
			t.found.DropLast()
			continue
		}
		// checkCopied reuses the scanner. A mirror's batches are sparse, so m was detached above.
		if err := p.checkCopied(ctx, walk, t.r, m); err != nil {
			return err
		}
		if err := p.addRecord(m, labelsOf(walk.topic, t.r)); err != nil {
			return err
		} else if p.ended {
			break
		}
		t.found.DropLast()
	}
	p.ended = p.ended || exhausted
	// The tail stops after the newest match that is not on the page, so the next page resumes
	// there.
	walk.moveTo(t, t.found.End())
	return nil
}

// addRecord adds a copy of a record, so that the page does not retain whole batches. It sets ended
// instead if the record does not fit.
func (p *lastPage) addRecord(m *filter.Match, labels rangeLabels) error {
	if p.ended = len(p.records) > 0 && p.decoding.isSpent(); p.ended {
		return nil
	}
	uses, _ := p.decoding.apply(m)
	r := &m.Record
	size := len(r.Value)
	r.Value = truncateText(r.Value, p.maxValueBytes)
	r = r.Clone()
	encoding, values := planEncoding(r, p.encoding)
	p.values += values
	if p.ended = len(p.records) > 0 && p.values > maxValues; p.ended {
		return nil
	}
	if !p.ticket.ReserveResponse(values*rpc.ValueBytes + p.ticket.CostOf(r.Bytes())) {
		if p.ended = len(p.records) > 0; p.ended { // an error must not leave a batch partly taken
			return nil
		}
		return fmt.Errorf("no memory for the response: %w", storage.ErrOverloaded)
	}
	out := rpc.RecordTo(r, m.AppendTime, encoding)
	labels.labelRecord(out, m)
	uses.label(out)
	if len(r.Value) < size {
		out.ValueBytes = new(int32(size))
		if p.encoding == v1.Encoding_JSON {
			out.Value = rpc.Payload(r.Value, v1.Encoding_TEXT) // "123" cut from "12345" is not the value 123
		}
	}
	if p.binary && p.encoding == v1.Encoding_JSON {
		rpc.MakePortable(out, r)
	}
	p.bytes += proto.Size(out)
	if p.ended = len(p.records) > 0 && p.bytes > maxLastBytes; !p.ended {
		p.records = append(p.records, out)
	}
	return nil
}

// truncateText returns at most n bytes of b, without cutting a UTF-8 character.
func truncateText(b []byte, n int) []byte {
	if len(b) <= n {
		return b
	}
	for cut := n; cut >= 0 && cut > n-utf8.UTFMax; cut-- {
		if utf8.RuneStart(b[cut]) {
			return b[:cut]
		}
	}
	return b[:n]
}
