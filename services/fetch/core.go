package fetch

import (
	"context"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// Options says how to read one page.
type Options struct {
	// MaxBytes is about how much to read. A page has at least one batch. While memory is short, it
	// can be much smaller than MaxBytes.
	MaxBytes int
	// Wait is how long to wait for a first record.
	Wait time.Duration
	// FailOnGap makes a gap an error. WantTail asks for Result.AtTail.
	FailOnGap, WantTail bool
	// Filter, if not nil, selects the records. The page may then be empty before the tail.
	Filter *filter.Filter
	// Part restricts the read, and ends its wait early.
	Part Part
	// EnterRange, if not nil, is called before the batches of a range are passed to the sink.
	EnterRange func(*metadata.Topic, *metadata.Range)

	records  int    // the most that the sink takes, or 0 if that is unknown
	isStream bool   // the page is one of many in the same call
	isFiller bool   // the page goes into a window, whose filler watches the range
	hintSeed uint32 // see serving.Consumer

	waited  earlierWait // of a feed
	receipt *receipt    // if not nil, it is filled in for a feed's page
}

// Sink takes the batches of one page, in the form of any protocol.
type Sink interface {
	// Reset is called before each attempt, and discards what the last one added. deadline is that
	// of the read.
	Reset(deadline time.Time)
	// Add takes the records of a data or sparse batch after its first skip offsets. It may stop
	// early only if it is then Full. The batch is valid until the ticket's response is released.
	Add(b *reader.Batch, skip uint32) (Taken, error)
	// AddMatches replaces Add in a filtered read, and counts only matches as taken. It must copy
	// what it keeps. If it fails, it has taken nothing.
	AddMatches(b *reader.Batch, m Matches) (Taken, error)
	Full() bool
}

// shrinker is a Sink that can end a page within a batch, and then do without the batch.
type shrinker interface {
	// shrink lowers the size of the page. It is called after Reset.
	shrink(maxBytes int)
	// countCopied returns the memory of the page, if the page refers to none of its batches.
	countCopied() (bytes int, ok bool)
}

// Matches are the records of a batch that a filter has selected.
type Matches struct {
	Scanner *filter.Scanner
	Indexes []uint32 // at least one
	// Damage is why the batch cannot be decoded. Indexes then has only its first unread record.
	Damage error
}

// Taken is what a Sink took of a batch.
type Taken struct {
	// Offsets is how far Add has advanced, including offsets without a record.
	Records, Offsets uint32
	// Bytes is their size in the page, and Scanned what was decoded to find them.
	Bytes, Scanned int
}

// Result is what a page has besides its records.
type Result struct {
	Gaps []*v1.Gap
	// AtTail is set for an empty page, if it was asked for and is known.
	AtTail *bool
	// Server is the base URL of a broker that is closer to the next records, or "".
	Server string
	// Scanned is the number of bytes that were charged.
	Scanned int
}

// Read passes the committed batches from f on to a sink, for any protocol, and advances f on
// success. It checks the caller's grant and the broker's health, limits the page to about a second
// of the caller's rate, and charges what it scanned. t may come from the cache: see ResolveStart.
func (s *Service) Read(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, f *frontier.Frontier, o Options, sink Sink,
) (Result, error) {
	if err := ticket.Require(ctx, access.Need{Actions: access.ToRead, Name: t.Name}); err != nil {
		return Result{}, err
	}
	began, b := time.Now(), &pageBuilder{}
	memory := ticket.BeginPage(t.UID)
	defer memory.End()
	err := ticket.WhileHealthy(ctx, func(ctx context.Context) error {
		attempt := func(t *metadata.Topic) error {
			next := *f // a failed attempt must not move the cursor
			next.Positions = slices.Clone(f.Positions)
			*b = pageBuilder{opts: o, ticket: ticket, memory: memory, sink: sink, buffers: ticket}
			b.trace = s.tracePage(t.UID, &o)
			if o.Filter != nil {
				b.scanner, b.buffers = filter.NewScanner(o.Filter), ticket.Temporary()
				defer b.buffers.ReleaseResponse()
			}
			b.feed = s.newFeed(&o, sink)
			var err error
			if b.feed.follows {
				err = s.readFeedPage(ctx, t, &next, b)
			} else {
				err = s.readPage(ctx, t, &next, b)
			}
			if err == nil {
				*f = next
			}
			return err
		}
		_, err := s.confirmFailure(ctx, t, attempt)
		for b.awaitMemory(ctx, err) {
			o.Wait = 0 // there are records, and a long poll must not hold their memory
			_, err = s.confirmFailure(ctx, t, attempt)
		}
		if err != nil && ctx.Err() == nil && s.deps.Observe != nil && !o.Part.Uncounted {
			s.deps.Observe(t.UID, 0, 0, time.Since(began), err)
		}
		return err
	})
	if page, ok := sink.(shrinker); ok && err == nil {
		if bytes, isCopy := page.countCopied(); isCopy {
			memory.Keep(bytes)
		}
	}
	s.chargePage(ticket, b) // before the page is sent, which a stalled consumer never lets finish
	if r := o.receipt; r != nil && err == nil {
		r.records, r.bytes, r.scanned, r.values = b.records, b.bytes, b.result.Scanned, b.feed.page.values
		r.isFromWindows = b.scanned == b.feed.fromWindows
	}
	return b.result, err
}

// chargePage charges what a page has scanned. A heartbeat is free, unless the caller has asked for
// more heartbeats than the default.
func (s *Service) chargePage(ticket *admission.Ticket, b *pageBuilder) {
	b.result.Scanned = b.countCharged()
	isHeartbeat := b.opts.isStream && b.empty() && b.result.Scanned == 0
	if isHeartbeat && b.opts.Wait >= defaultHeartbeat {
		ticket.Waive()
	}
	ticket.Charge(b.result.Scanned)
	if b.feed.follows {
		s.windows.fromWindows.Add(int64(b.feed.fromWindows))
		s.windows.fromLog.Add(int64(b.scanned - b.feed.fromWindows))
	}
}

func (b *pageBuilder) countCharged() int { return b.scanned - b.feed.beyondWindows }
