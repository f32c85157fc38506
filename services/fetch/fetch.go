// Package fetch reads committed records by cursor, fairly over a topic's ranges, and waits for
// more. Read is the entry for all protocols, and the public FetchService is an adapter on it.
//
// A Service holds only caches between calls. One of them is a window of recent records for each
// range that feeds follow. Run owns the goroutines that fill the windows; all others end with their
// call. Cursors are checked, never trusted.
package fetch

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/serving"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/internal/slots"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/keyindex"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/timeindex"
)

// Limits and defaults of a page.
const (
	defaultRecords = 1000
	maxRecords     = 100_000
	defaultBytes   = 1 << 20
	maxBytes       = 8 << 20
	// maxRawBytes is higher, because a distant consumer gets one page in each round trip.
	maxRawBytes = 12 << 20
	// maxValues limits the JSON values per page, because each takes many times its size in memory.
	maxValues = 1 << 19
	maxWait   = time.Minute
	// grace is how long a fetch may exceed its wait before it fails.
	grace = 10 * time.Second
	// maxPassTime is how long a page that has records continues to other ranges. Hundreds of them
	// behind a slow link would otherwise outlast every attempt of the client.
	maxPassTime = 3 * time.Second
	// blockedGrace is the minimum wait for a blocked range, such as one between segments, if the
	// page is empty.
	blockedGrace = 2 * time.Second
	// blockedPause is the longest pause between two reads of a blocked range that has grown.
	blockedPause = 50 * time.Millisecond
	// applyGrace is how long a non-empty page waits for committed records that are not readable
	// yet.
	applyGrace = 100 * time.Millisecond
	// unresponsiveAfter is how long a broker may take to fail before it counts as unresponsive.
	unresponsiveAfter = 500 * time.Millisecond
	// pollInterval is the polling interval for ranges that do not notify the fetch.
	pollInterval = time.Second

	defaultHeartbeat = 10 * time.Second
	minHeartbeat     = 100 * time.Millisecond
)

// Topics finds topics.
type Topics interface {
	CachedTopic(name string) (*metadata.Topic, bool)
	CachedActiveTopic(uid storage.TopicUID) (*metadata.Topic, error)
	// CheckContact fails if this broker has lost contact with the metadata leader of a topic.
	CheckContact(name string) error
	ReadTopic(ctx context.Context, name string) (*metadata.Topic, error)
	// Changed returns a channel that is signaled after each change of the topic's metadata, until
	// done is called.
	Changed(uid storage.TopicUID) (changed <-chan struct{}, done func())
}

// Replicas reads segments from any broker or from object storage.
type Replicas interface {
	Read(
		ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte,
	) ([]reader.Batch, storage.End, error)
	Committed(ctx context.Context, seg *metadata.Segment) (storage.End, error)
	// ReadEnds is Committed for many segments, with one call to each primary.
	ReadEnds(ctx context.Context, open []*metadata.Segment) wire.Ends
	// Latest is Committed, confirmed by a quorum after the call began.
	Latest(ctx context.Context, seg *metadata.Segment) (storage.End, error)
	OffsetAt(ctx context.Context, seg *metadata.Segment, at storage.Time) (storage.Offset, error)
	ReadTimes(ctx context.Context, seg *metadata.Segment) (timeindex.Marks, error)
	Watch(seg *metadata.Segment, beyond storage.End, c tasks.Waker) (cancel func())
	// Grown reports, without an RPC, whether a watched open segment may have data at an offset.
	Grown(seg *metadata.Segment, at storage.Offset) bool
}

// Deps are the service's collaborators.
type Deps struct {
	Self     storage.BrokerID
	Topics   Topics
	Replicas Replicas
	// InZone replaces Replicas for the pages of callers that name their zone.
	InZone Replicas
	// Tails, if not nil, saves a page a call for each remote range.
	Tails Tails
	// Admission issues the tickets that fill windows. If it is nil, there are no windows.
	Admission *admission.Controller
	// WindowBytes is the memory of all windows together, or 0 for the default.
	WindowBytes int
	Supervisor  *jobs.Supervisor
	// ReadFolded returns the segments of a folded entry, from its page in the bucket.
	ReadFolded func(context.Context, *metadata.Segment) (metadata.Page, error)
	// Narrow, if not nil, advances a query over offsets that have neither its key nor a gap.
	Narrow func(context.Context, storage.RangeID, *keyindex.Query) (indexed bool)
	// MaxAge, if not nil, returns the age at which the records of a topic expire, if they do.
	MaxAge func(*metadata.Topic) (_ time.Duration, limited bool)
	// NewDecoder is schemas.Service.NewDecoder, and ObserveDecoding counts the keys and values of a
	// page. Both are required for requests with `decode`.
	NewDecoder      func(context.Context) *schema.Decoder
	ObserveDecoding func(decoded, failed int)
	// GetSchema is schemas.Service.GetSchema. It is required for resolving keys.
	GetSchema func(context.Context, *v1.GetSchemaRequest) (*v1.GetSchemaResponse, error)
	// MayHaveSchemas is schemas.Service.MayHaveSchemas, for the same purpose.
	MayHaveSchemas func(context.Context) bool
	// API returns a broker's base URL, or "", and Servers those of all brokers. If nil, responses
	// do not mention other brokers.
	API     func(storage.BrokerID) string
	Servers func() []string
	// Blocked returns the reason why a range is blocked, or "".
	Blocked func(storage.RangeID) string
	// Closing is closed when the broker drains: waits and streams end.
	Closing <-chan struct{}
	Now     func() time.Time
	// Observe, if not nil, is called for each page or failed fetch. For pages with records, elapsed
	// excludes the long-poll wait.
	Observe func(topic storage.TopicUID, records, bytes int, elapsed time.Duration, err error)
	// Tracer may be nil.
	Tracer Tracer
}

// Service implements the handlers of FetchService and FeedService.
type Service struct {
	deps         Deps
	lastSlots    *slots.Pool   // limits concurrent ReadLast calls, and thereby their memory
	loadSlots    chan struct{} // limits the goroutines on which those calls read further ranges
	catchUpSlots *slots.Pool   // limits the scans of tokens: see needsTurn
	surveySlots  *slots.Pool   // limits the calls of SurveyKeys
	plain        plainOffsets
	searched     searchCache
	windows      *windowSet
	stuck        stuckTopics
}

// New returns the service.
func New(deps Deps) *Service {
	if deps.Now == nil {
		deps.Now = time.Now
	}
	return &Service{
		deps: deps, lastSlots: slots.NewForScans(), loadSlots: make(chan struct{}, maxTailLoads),
		catchUpSlots: slots.NewForScans(), windows: newWindowSet(deps.WindowBytes, deps.Admission),
		surveySlots: slots.NewForScans(),
	}
}

// request is a checked FetchRequest.
type request struct {
	Options
	scope        keyScope
	encoding     v1.Encoding
	decode       bool
	batchVersion uint32 // the newest that a RAW client can read
}

func parseLimit(name string, v int32, def, limit int) (int, error) {
	switch {
	case v == 0:
		return def, nil
	case v < 0 || int(v) > limit:
		return 0, rpc.Fail(v1.Reason_INVALID_ARGUMENT,
			map[string]string{"limit": name, "limit_value": fmt.Sprint(limit)}, "%s %d: want 1 to %d, or 0 for %d",
			name, v, limit, def)
	}
	return int(v), nil
}

func (s *Service) parseRequest(ctx context.Context, req *v1.FetchRequest) (r request, err error) {
	if r.records, err = parseLimit("max_records", req.GetMaxRecords(), defaultRecords, maxRecords); err != nil {
		return r, err
	}
	limit := maxBytes
	if req.GetEncoding() == v1.Encoding_RAW {
		limit = maxRawBytes
	}
	if r.MaxBytes, err = parseLimit("max_bytes", req.GetMaxBytes(), defaultBytes, limit); err != nil {
		return r, err
	}
	wait, err := parseLimit("wait_ms", req.GetWaitMs(), 0, int(maxWait/time.Millisecond))
	if err != nil {
		return r, err
	}
	if _, known := v1.Encoding_name[int32(req.GetEncoding())]; !known {
		return r, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "encoding %d is not one of TEXT, JSON, DATA, RAW",
			req.GetEncoding())
	}
	r.Wait = admission.From(ctx).LimitWait(time.Duration(wait) * time.Millisecond)
	r.encoding = resolveEncoding(ctx, req.GetEncoding())
	r.FailOnGap, r.WantTail = req.GetFailOnGap(), req.GetWantAtTail()
	r.hintSeed = req.GetHintSeed()
	r.batchVersion, r.decode = max(1, req.GetBatchVersion()), req.GetDecode()
	if r.Filter, err = parseFilter(req.GetFilter()); err != nil {
		return r, err
	}
	r.scope, err = parseKeyScope(r.Filter, req.GetKeyCursor())
	return r, err
}

// Fetch returns a page.
func (s *Service) Fetch(ctx context.Context, req *v1.FetchRequest) (*v1.FetchResponse, error) {
	r, err := s.parseRequest(ctx, req)
	if err != nil {
		return nil, err
	}
	if from, ok := partition.ParseCursor(req.GetCursor()); ok {
		return s.fetchPartition(ctx, req, from, r)
	}
	t, f, err := s.resolveStart(ctx, req.GetTopic(), req.GetCursor(), req.GetStart(), r.scope)
	if err != nil {
		return nil, err
	}
	if req.GetEnd() != "" {
		r.Part.End = new(frontier.Frontier)
		t, err = s.confirmFailure(ctx, t, func(t *metadata.Topic) (err error) {
			if *r.Part.End, err = parseCursor(t, req.GetEnd(), r.scope); err != nil {
				err = fmt.Errorf("end: %w", err)
			}
			return badCursor(err)
		})
		if err != nil {
			return nil, err
		}
		if key := r.Part.End.Key; key != nil { // the other keys have no end
			f.Follow(*key, metadata.Lineage{Topic: t})
		}
	}
	return s.fetchPage(ctx, admission.From(ctx), t, &f, r)
}

// readPage long-polls until there is a page, the wait expires, or it fails. It returns within the
// wait plus grace.
func (s *Service) readPage(
	ctx context.Context, t *metadata.Topic, f *frontier.Frontier, b *pageBuilder,
) error {
	r := &b.opts
	ctx, cancel := context.WithTimeout(ctx, r.Wait+grace)
	defer cancel()
	waiting, deadline := time.NewTimer(r.Wait), time.Now().Add(r.Wait)
	defer waiting.Stop()
	inGrace := b.opts.waited.hasUsedGrace // a range was blocked, and the wait was extended to blockedGrace
	backoff := pause.Backoff{First: time.Millisecond, Max: blockedPause}
	if b.watches = r.Part.Watchlist; b.watches == nil {
		b.watches = new(Watchlist)
		defer b.watches.Close()
	}
	var topicChanged <-chan struct{}
	var stopWatching func()
	// Watches of remote ranges cost messages as long as they grow. A consumer of many busy ranges
	// never waits, so it watches only after a pass has found nothing.
	watchLater := r.Wait > 0 && len(f.Positions) > 1 && !s.allRangesNotify(t, f, b)
	// A long poll skips remote ranges that recently had no new data, because their watches will
	// wake it.
	for waited := r.Wait >= pollInterval || r.isFiller; ; watchLater = false {
		mayWait := (r.Wait > 0 && !watchLater) || inGrace
		if mayWait && stopWatching == nil { // before the topic is read, so that no change is missed
			topicChanged, stopWatching = s.deps.Topics.Changed(t.UID)
			defer stopWatching()
		}
		t, err := s.findLatest(t)
		if err != nil {
			return err
		}
		b.watches.validate(t)
		if mayWait {
			s.watchPositions(b.watches, t, f, func(p frontier.Position) bool { return b.wants(t, p) })
		}
		b.reset(ctx)
		b.onlyGrown = waited
		blocked, err := s.readRanges(ctx, t, f, b)
		if err != nil {
			return err
		}
		if !b.empty() {
			return s.completePage(ctx, t, f, b, blocked)
		}
		// Once no range is blocked, a scan that has advanced returns its progress, and does not use
		// the rest of the grace.
		scanIsOverdue := inGrace && blocked == nil && b.scanned > 0 && time.Until(deadline) <= 0
		if r.Part.reachedEnd(t, f) || scanIsOverdue {
			return s.emptyPage(ctx, t, f, b)
		}
		// A broker without contact to the metadata leader would not learn of new segments, and
		// would return empty pages without end (INV-C15).
		if err := s.deps.Topics.CheckContact(t.Name); err != nil {
			return err
		}
		// A range is briefly blocked between two segments. Even a fetch without a wait reads again,
		// with watches, before it reports that.
		if blocked != nil && !inGrace {
			inGrace = true
			waiting.Reset(max(time.Until(deadline), blockedGrace))
			continue
		}
		if watchLater {
			// This pass had no watches, so it must be repeated with them before the wait.
			continue
		}
		// A watch fires at once while its segment has records that this page cannot take.
		if blocked != nil && len(b.watches.woken) > 0 {
			_ = pause.For(ctx, backoff.Next())
		}
		// Poll if a range could become readable without firing a watch.
		recheckAfter := maxWait
		if blocked != nil || !s.allRangesNotify(t, f, b) {
			recheckAfter = pollInterval
		}
		more, err := s.waitForChange(ctx, &r.Part, b.watches.woken, topicChanged, waiting, recheckAfter)
		waited = true
		if err != nil {
			return err
		}
		if !more {
			return s.endWait(ctx, t, f, b, blocked)
		}
	}
}

// completePage completes a page that is not empty. blocked is from its last pass.
func (s *Service) completePage(
	ctx context.Context, t *metadata.Topic, f *frontier.Frontier, b *pageBuilder, blocked error,
) error {
	if errors.Is(blocked, errNotApplied) {
		if err := s.awaitApplied(ctx, t, f, b); err != nil {
			return err
		}
	}
	enterChildren(t, f) // or the next page would have to return only a cursor
	s.finishPage(t, f, b)
	return nil
}

// endWait completes a page without records. A scan keeps its progress, and leaves it to the next
// call to report a blocked range.
func (s *Service) endWait(
	ctx context.Context, t *metadata.Topic, f *frontier.Frontier, b *pageBuilder, blocked error,
) error {
	switch {
	case blocked == nil:
		return s.emptyPage(ctx, t, f, b)
	case b.scanned == 0:
		return blocked
	}
	s.finishPage(t, f, b)
	return nil
}

// endOffset returns the offset at which reading from p must stop.
func (r *Part) endOffset(t *metadata.Topic, p frontier.Position) storage.Offset {
	if r.End == nil {
		return storage.MaxOffset + 1
	}
	return r.End.Bound(p, metadata.Lineage{Topic: t})
}

// reachedEnd reports whether f has reached the part's end.
func (r *Part) reachedEnd(t *metadata.Topic, f *frontier.Frontier) bool {
	return r.End != nil && !slices.ContainsFunc(f.Positions, func(p frontier.Position) bool {
		return p.Offset < r.endOffset(t, p)
	})
}

// awaitApplied briefly waits for committed records to become readable and adds them, so that the
// page includes writes acknowledged before the fetch.
func (s *Service) awaitApplied(ctx context.Context, t *metadata.Topic, f *frontier.Frontier, b *pageBuilder) error {
	var watches Watchlist
	s.watchPositions(&watches, t, f, func(p frontier.Position) bool { return b.wants(t, p) })
	defer watches.Close()
	timeout := time.NewTimer(applyGrace)
	defer timeout.Stop()
	for {
		blocked, err := s.readRanges(ctx, t, f, b)
		if err != nil || !errors.Is(blocked, errNotApplied) || b.full() {
			return err
		}
		select {
		case <-watches.woken:
		case <-timeout.C: // the page is valid, and the cursor resumes after it
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// waitForChange blocks until there may be new data (true) or the wait is over (false).
func (s *Service) waitForChange(
	ctx context.Context, part *Part, records, topic <-chan struct{}, waiting *time.Timer, recheckAfter time.Duration,
) (bool, error) {
	recheck := time.NewTimer(recheckAfter)
	defer recheck.Stop()
	for {
		select {
		case <-records:
			return true, nil
		case <-topic:
			return true, nil
		case <-recheck.C:
			return true, nil
		case <-part.Wake:
			if part.Changed() {
				return false, nil
			}
		case <-waiting.C:
			waiting.Reset(0) // keep the timer expired
			return false, nil
		case <-s.deps.Closing:
			return false, nil
		case <-ctx.Done():
			return false, ctx.Err()
		}
	}
}

// findLatest returns the newest cached version of a topic.
func (s *Service) findLatest(t *metadata.Topic) (*metadata.Topic, error) {
	latest, err := s.deps.Topics.CachedActiveTopic(t.UID)
	if err != nil {
		return nil, fmt.Errorf("topic %s: %w", t.Name, err)
	}
	return latest, nil
}

// finishPage completes the result, and reports the page to the metrics.
func (s *Service) finishPage(t *metadata.Topic, f *frontier.Frontier, b *pageBuilder) {
	if b.ticket.Zone() == "" { // the primary may be in another zone
		b.result.Server = s.preferredServer(t, f, b)
	}
	if s.deps.Observe != nil && !b.opts.Part.Uncounted {
		s.deps.Observe(t.UID, b.records, b.bytes, time.Since(b.began), nil)
	}
}

// emptyPage builds a response without records. It claims to be at the tail only after rereading the
// metadata and confirming each range's end with a quorum (INV-C13).
func (s *Service) emptyPage(
	ctx context.Context, t *metadata.Topic, f *frontier.Frontier, b *pageBuilder,
) error {
	if b.opts.WantTail && b.opts.Part.End != nil {
		tail := b.opts.Part.reachedEnd(t, f)
		b.result.AtTail = &tail
	} else if b.opts.WantTail {
		now, err := s.rereadTopic(ctx, t)
		if err != nil {
			return err
		}
		if tail, known := s.atTail(ctx, now, b.selectPositions(now, f)); known {
			b.result.AtTail = &tail
		}
	}
	s.finishPage(t, f, b)
	return nil
}

// preferredServer returns the base URL of the broker that should serve the consumer, or "" if that
// is this one or any will do.
func (s *Service) preferredServer(t *metadata.Topic, f *frontier.Frontier, b *pageBuilder) string {
	if s.deps.API == nil {
		return ""
	}
	var best storage.BrokerID
	if choose := b.opts.Part.ChooseServer; choose != nil {
		best = choose(t)
	} else {
		consumer := serving.Consumer{Seed: uint64(b.opts.hintSeed)}
		for _, p := range b.selectPositions(t, f).Positions {
			if r := t.Range(p.Range); r != nil && r.Open != nil {
				consumer.Ranges = append(consumer.Ranges, serving.Range{ID: r.ID, Primary: r.Open.Primary()})
			}
		}
		best = consumer.Choose()
	}
	if best == 0 || best == s.deps.Self {
		return ""
	}
	return s.deps.API(best)
}

func (s *Service) atTail(ctx context.Context, t *metadata.Topic, f *frontier.Frontier) (tail, known bool) {
	err := askRanges(len(f.Positions), func(i int) error {
		p := f.Positions[i]
		r := t.Range(p.Range)
		if r == nil {
			return frontier.ErrUnknownRange
		}
		end, err := s.readEnd(ctx, s.deps.Replicas, r)
		if err == nil && (storage.EndBefore(p.Offset) != end || r.State != metadata.RangeActive) {
			return errBeforeTail
		}
		return err
	})
	return err == nil, err == nil || errors.Is(err, errBeforeTail)
}

var errBeforeTail = errors.New("the range has more records")

// GetCursor makes a cursor without reading.
func (s *Service) GetCursor(ctx context.Context, req *v1.GetCursorRequest) (*v1.GetCursorResponse, error) {
	if req.GetTimestamp() != nil {
		return s.getCursorByTimestamp(ctx, req)
	}
	if c, ok := partition.ParseCursor(req.GetCursor()); ok && len(req.GetDelivered()) == 0 {
		if _, err := s.ResolvePartition(ctx, req.GetTopic(), c); err != nil {
			return nil, err
		}
		return s.newCursorResponse(c.String()), nil
	}
	t, f, err := s.resolveStart(ctx, req.GetTopic(), req.GetCursor(), req.GetStart(), keyScope{anyKey: true})
	if errors.Is(err, storage.ErrUnavailable) && req.GetAllowStale() && req.GetCursor() == "" {
		if cached, ok := s.deps.Topics.CachedTopic(req.GetTopic()); ok && !s.meansLatest(req.GetStart()) {
			t = cached
			f, err = s.frontierAtStart(ctx, t, req.GetStart(), keyScope{})
		}
	}
	if err == nil && len(req.GetDelivered()) > 0 {
		err = s.applyDelivered(ctx, t, &f, req.GetDelivered())
	}
	if err != nil {
		return nil, err
	}
	token, err := f.Token()
	if err != nil {
		return nil, err
	}
	return s.newCursorResponse(token), nil
}

func (s *Service) newCursorResponse(cursor string) *v1.GetCursorResponse {
	out := &v1.GetCursorResponse{Cursor: cursor}
	if s.deps.Servers != nil {
		out.Servers = s.deps.Servers()
	}
	return out
}
