// Package protocol defines how the conformance suite drives an adapter, the small program that
// wraps one SDK.
//
// An adapter reads one URL per line from stdin, and runs a job for each, concurrently. A job posts
// each Event as JSON to its URL and waits for the Reply, so the suite can act at an exact point.
//
//	start       first; the reply has the Job
//	interrupt   in the background; the reply comes when there is an Action to apply
//	credential  whenever the SDK asks for one; the reply has the Token
//	next        produce, flush: after the last records have a result; no Records end the job
//	record      all ops that read: from the handler, which then applies the Action
//	batch       group with BatchRecords or ProcessInto: like record, with Records
//	stored      produce-if: with the IDs of the records
//	ready       benchmarks: the clock starts
//	end         last, with the Error that ended the job, if any
package protocol

import (
	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// Job is one use of an SDK.
type Job struct {
	// Op is produce, flush, produce-if, increment, consume, get, history, group, create (the
	// topic), subscribe (only TypeScript), bench-produce, bench-consume or bench-group (not in Go).
	//
	// A flush job buffers the records of each reply without a callback, flushes, and ignores a
	// failure. It ends with the result of one more flush.
	//
	// A produce-if job appends the records of one reply on the condition LastID. An increment job
	// runs Count concurrent tasks, which each add 1 to the key "counter" with a conditional append.
	Op      string   `json:"op"`
	Servers []string `json:"servers"`
	// Discovery allows failover to the brokers that Servers advertise.
	Discovery bool `json:"discovery"`
	// Protocol is connect or grpc-web. Only TypeScript has the choice.
	Protocol   string `json:"protocol"`
	Topic      string `json:"topic"`
	MaxRecords int    `json:"maxRecords"`
	SessionMs  int    `json:"sessionMs"`
	// These apply to consume. It fails on a gap.
	Cursor    string `json:"cursor"`
	ExitAtEnd bool   `json:"exitAtEnd"`
	Latest    bool   `json:"latest"`
	// Filter applies to consume. For get and history, it holds the key.
	Filter *Filter `json:"filter,omitempty"`
	// Decode applies to consume, get, history and group, but not in Go.
	Decode bool `json:"decode"`
	// These apply to group. Name is the member's static name, and Manual selects manual commits.
	Group  string `json:"group"`
	Name   string `json:"name"`
	Manual bool   `json:"manual"`
	// CommitAfterLoop commits once the loop over single records has ended without an error.
	CommitAfterLoop bool `json:"commitAfterLoop"`
	// Output is a topic. The handler buffers a copy of each processed record for it, without a
	// callback, and the member flushes before each commit.
	Output string `json:"output"`
	// ProcessInto, if not empty, selects the exactly-once interface. The handler adds the key and
	// value of each record to each of these topics.
	ProcessInto []string `json:"processInto,omitempty"`
	// BatchRecords, if not 0, selects the batch interface.
	BatchRecords int `json:"batchRecords"`
	BatchWaitMs  int `json:"batchWaitMs"`
	// MaxAttempts, if not 0, selects the handler interface.
	MaxAttempts     int    `json:"maxAttempts"`
	DeadLetterTopic string `json:"deadLetterTopic"`
	Concurrency     int    `json:"concurrency"`
	BackoffMs       int    `json:"backoffMs"`
	// Count is the number of 1 KiB records in a benchmark. They are slices of the first value in
	// the reply to next, with 1,000 keys.
	Count int `json:"count"`
	// LastID is empty if the key must be absent.
	LastID string `json:"lastId"`
}

// Filter selects records. A nil slice or a time of 0 is no condition.
type Filter struct {
	Key       []byte   `json:"key"`
	KeyPrefix []byte   `json:"keyPrefix"`
	Headers   []Header `json:"headers,omitempty"`
	Contains  []byte   `json:"contains"`
	FromMs    int64    `json:"fromMs"`
	UntilMs   int64    `json:"untilMs"`
}

// Event is a message from an adapter.
type Event struct {
	Type    string   `json:"type"`
	Record  Record   `json:"record"`
	Records []Record `json:"records"`
	Error   *Error   `json:"error"`
	IDs     []string `json:"ids"`
	// Cursor is where a consume job has ended.
	Cursor string `json:"cursor"`
}

// Reply is the suite's response to an Event.
type Reply struct {
	Job     *Job     `json:"job,omitempty"`
	Token   string   `json:"token,omitempty"`
	Records []Record `json:"records,omitempty"`
	Action  Action   `json:"action,omitempty"`
}

// Action is what an application does.
type Action string

const (
	// Throw fails the handler, with the message "the handler failed".
	Throw Action = "throw"
	// Cancel cancels the job. A handler returns normally, but has not processed its record.
	Cancel Action = "cancel"
	// Stop calls the stop method of a group member. The handler then returns normally.
	Stop Action = "stop"
	// Commit calls the commit method of a group member.
	Commit Action = "commit"
)

// Record has a nil Key if it has none.
type Record struct {
	Key       []byte   `json:"key"`
	Value     []byte   `json:"value"`
	Tombstone bool     `json:"tombstone"`
	Headers   []Header `json:"headers,omitempty"`
	// Partition is the one that a record was read from, or that it names when it is written.
	Partition *int32 `json:"partition,omitempty"`
	// ValueSchema is set by Job.Decode if the value names a schema.
	ValueSchema *client.SchemaUse `json:"valueSchema,omitempty"`
}

// FromClient converts a record of the Go SDK.
func FromClient(r client.Record) Record {
	out := Record{Key: r.Key, Value: r.Value, Tombstone: r.Tombstone, Partition: r.Partition}
	for _, h := range r.Headers {
		out.Headers = append(out.Headers, Header{Key: h.Key, Value: h.Value, Null: r.IsNull(h)})
	}
	return out
}

// Header is one header of a Record.
type Header struct {
	Key   string `json:"key"`
	Value []byte `json:"value"`
	Null  bool   `json:"null,omitempty"`
}

// Error is what the SDK's typed error says.
type Error struct {
	Message  string    `json:"message"`
	Reason   v1.Reason `json:"reason"`
	Canceled bool      `json:"canceled"`
	Unknown  bool      `json:"unknown"`
	// Refused means that the error has the type for a false condition, which holds LastID.
	Refused         bool   `json:"refused"`
	LastID          string `json:"lastId"`
	LastIsTombstone bool   `json:"lastIsTombstone"`
}
