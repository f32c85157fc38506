// Package ingest accepts records from programs that do not know Malachi's API: text and JSON over
// plain HTTP, and OpenTelemetry logs over OTLP. It converts requests and passes them to the produce
// service.
//
//   - records.go is POST /v1/topics/{topic}/records, and cloudevents.go its form for one event.
//   - otlp.go is OTLP over HTTP and gRPC, transcode.go decodes OTLP/JSON, and otlpjson.go converts
//     log records to the JSON that is stored.
//   - limit.go applies the topic's size limit.
//   - report.go counts and logs what is not stored.
//   - status.go turns errors into HTTP responses.
//
// A request is validated completely before any record is stored, and succeeds only if every record
// is stored or reported as rejected. No goroutine outlives a request.
package ingest

import (
	"context"
	"crypto/rand"
	"fmt"
	"math"
	"sync"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const (
	// A chunk is one produce request. It is full at chunkBytes, and only a single record can take
	// it above maxChunkBytes. With their framing, its records thus fit in a batch.
	chunkBytes    = 4 << 20
	maxChunkBytes = chunkBytes + storage.MaxRecordBytes
	chunkRecords  = storage.MaxBatchRecords
	// recordOverhead estimates the memory of a decoded record without its key and value.
	recordOverhead = 200
	// maxChunkMemory is what a chunk takes at most.
	maxChunkMemory = max(chunkRecords*recordOverhead+2*maxChunkBytes, recordOverhead+2*storage.MaxLargeRecordBytes)
	// chunkTimeout bounds all attempts to store one chunk.
	chunkTimeout = 10 * time.Second
	// minRetryDelay is the shortest pause between those attempts.
	minRetryDelay = 50 * time.Millisecond
)

// Appender stores records. See produce.Service.
type Appender interface {
	Append(ctx context.Context, ticket *admission.Ticket, topic string, req produce.Request) ([]produce.Result, error)
	FindRecordLimit(ctx context.Context, topic string, confirmed bool) (batch.Limit, error)
	CheckTopic(ctx context.Context, topic string) error
	NewEncoder(ctx context.Context, topic, keyField string) (func(*batch.Record) error, error)
	ChooseSequence(topic, zone, producer string, last uint64) uint64
}

// service serves the ingestion routes. It is safe for concurrent use.
type service struct {
	appender Appender
	reporter *Reporter

	// Each request borrows an identity for idempotent writes. They are reused, because ranges
	// remember a limited number of producers and would otherwise forget those of applications.
	mu   sync.Mutex
	idle []*identity
}

type identity struct {
	name     string
	sequence uint64
}

// Mount adds the ingestion routes to services.
func Mount(services rpc.Services, appender Appender, reporter *Reporter) rpc.Services {
	s := &service{appender: appender, reporter: reporter}
	services.Methods = append(services.Methods,
		rpc.Method{
			Method: s.exportMethod(), Limit: storage.LimitBody, Workspace: maxChunkMemory, Refused: reporter.refused,
		})
	services.Routes = append(services.Routes,
		rpc.Route{
			Pattern: "POST /v1/topics/{topic}/records", Limit: storage.LimitBody, Workspace: maxChunkMemory,
			Serve: s.serveRecords, Fail: writeJSONError, Refused: reporter.refused,
		},
		rpc.Route{
			Pattern: "POST /v1/logs", Limit: storage.LimitBody, Workspace: maxChunkMemory,
			Serve: s.serveLogs, Fail: writeOTLPError, Refused: reporter.refused,
		})
	return services
}

func (s *service) borrowIdentity() *identity {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.idle) == 0 {
		return &identity{name: rand.Text()}
	}
	id := s.idle[len(s.idle)-1]
	s.idle = s.idle[:len(s.idle)-1]
	return id
}

func (s *service) returnIdentity(id *identity) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.idle = append(s.idle, id)
}

// arrivalTime is the Time of a record that has none of its own. 0 is a valid time.
const arrivalTime storage.Time = math.MinInt64

// source passes each record of a request to emit, which may keep its bytes. It gives the same
// records each time it is called, and they have passed recordLimit.check.
type source func(emit func(batch.Record) error) error

// chunk collects the records of one append. It implements produce.Records.
type chunk struct {
	records []batch.Record
	bytes   int
}

func (c *chunk) hasRoomFor(r *batch.Record) bool {
	isFull := c.bytes >= chunkBytes || len(c.records) == chunkRecords
	return len(c.records) == 0 || (!isFull && c.bytes+r.Bytes() <= maxChunkBytes)
}

// memory includes the batch that the produce service builds.
func (c *chunk) memory() int { return len(c.records)*recordOverhead + 2*c.bytes }

func (c *chunk) add(r *batch.Record) {
	c.records = append(c.records, *r)
	c.bytes += r.Bytes()
}

func (c *chunk) Len() int { return len(c.records) }

func (c *chunk) At(i int, now storage.Time) (batch.Record, error) {
	r := c.records[i]
	if r.Time == arrivalTime {
		r.Time = now
	}
	return r, nil
}

// store writes all records of a source, and returns their number. An invalid source stores nothing.
//
// Decoded records can be a hundred times larger than the request, so only one chunk is held, and
// is reserved. If there are more, the source is read twice: to validate it, and
// to store it.
func (s *service) store(ctx context.Context, topic string, records source) (int, error) {
	var next chunk
	ticket, total, reserved, decoded := admission.From(ctx), 0, 0, 0
	err := records(func(r batch.Record) error {
		decoded += r.Bytes()
		needed := maxChunkMemory            // for the later chunks, so that none is refused after the first is stored
		isFirstChunk := total == next.Len() // no earlier record was left for a later chunk
		if isFirstChunk && next.hasRoomFor(&r) {
			next.add(&r)
			needed = next.memory()
		}
		total++
		if needed <= reserved {
			return nil
		}
		more := needed - reserved
		reserved = needed
		return reserve(ctx, ticket, more)
	})
	// Decoding an invalid request costs as much as decoding a valid one.
	ticket.Charge(decoded)
	if err != nil {
		return 0, err
	}
	if total == 0 { // a test request should still reveal a wrong topic
		if err := s.appender.CheckTopic(ctx, topic); err != nil {
			return 0, wrapProduceError(err, false)
		}
		return 0, nil
	}
	id := s.borrowIdentity()
	defer s.returnIdentity(id)
	stored := 0
	flush := func() error {
		id.sequence = s.appender.ChooseSequence(topic, ticket.Zone(), id.name, id.sequence)
		req := produce.Request{Records: &next, Producer: id.name, Sequence: id.sequence, BrokerNamed: true}
		if err := s.appendChunk(ctx, topic, req, stored > 0); err != nil {
			return err
		}
		stored, next = stored+len(next.records), chunk{records: next.records[:0]}
		return nil
	}
	err = flush()
	if err == nil && stored < total {
		seen := 0
		err = records(func(r batch.Record) error {
			if seen++; seen <= stored {
				return nil
			}
			if !next.hasRoomFor(&r) {
				if err := flush(); err != nil {
					return err
				}
			}
			next.add(&r)
			if seen == total {
				return flush()
			}
			return nil
		})
	}
	return stored, err
}

// reserve accounts for memory. Its refusal is an *rpc.Error, so that no line is blamed for it.
func reserve(ctx context.Context, ticket *admission.Ticket, bytes int) error {
	if err := ticket.Reserve(ctx, bytes); err != nil {
		return &rpc.Error{Reason: v1.Reason_OVERLOADED, Retry: minRetryDelay, Cause: err}
	}
	return nil
}

// appendChunk stores one chunk. started means that earlier chunks of the request are stored.
//
// Once any record may be stored, a sender's retry would duplicate it. From then on the chunk is
// resent from here, where it is deduplicated, for as long as there is time.
func (s *service) appendChunk(ctx context.Context, topic string, req produce.Request, started bool) error {
	ctx, cancel := context.WithTimeout(ctx, chunkTimeout)
	defer cancel()
	for {
		_, err := s.appender.Append(ctx, admission.From(ctx), topic, req)
		if err == nil {
			return nil
		}
		_, _, detail, _ := rpc.Describe(err)
		started = started || detail.GetOutcomeUnknown()
		delay := max(detail.GetRetryDelay().AsDuration(), minRetryDelay)
		if !started || !rpc.Retryable(err) || pause.For(ctx, delay) != nil {
			return wrapProduceError(err, started)
		}
	}
}

// wrapProduceError makes an error retryable unless it is the request's own fault. Senders drop
// their data after any other error, also one that an operator can fix.
func wrapProduceError(err error, started bool) error {
	_, text, detail, known := rpc.Describe(err)
	out := &rpc.Error{
		Reason: detail.GetReason(), Text: text, Metadata: detail.GetMetadata(),
		Retry: detail.GetRetryDelay().AsDuration(), OutcomeUnknown: started,
	}
	switch reason := detail.GetReason(); {
	case !known:
		return &rpc.Error{Reason: v1.Reason_INTERNAL, Cause: err}
	case reason == v1.Reason_TOPIC_NOT_FOUND, reason == v1.Reason_INVALID_TOPIC_NAME:
		out.OutcomeUnknown = false // a deleted topic took the earlier chunks with it
		return out
	case reason == v1.Reason_INVALID_RECORD: // the topic requires a schema
	case !rpc.Retryable(err):
		out.Reason, out.Retry = v1.Reason_UNAVAILABLE, time.Second
	}
	if started {
		out.Text = fmt.Sprintf("%s; some records may be stored, and a retry can duplicate them", text)
	}
	return out
}
