// Package protocol defines how the conformance suite drives an adapter, the small program that
// wraps one SDK.
//
// An adapter reads one URL per line from stdin, and runs a job for each, concurrently. A job posts
// each Event as JSON to its URL and waits for the Reply, so the suite can act at an exact point.
//
//	start       first; the reply has the Job
//	interrupt   in the background; the reply comes when there is an Action to apply
//	credential  whenever the SDK asks for one; the reply has the Token
//	next        produce: after the last records are durable; no Records end the job
//	record      consume, group, subscribe: from the handler, which then applies the Action
//	ready       benchmarks: the clock starts
//	end         last, with the Error that ended the job, if any
package protocol

import v1 "github.com/malachilog/malachi/gen/go/malachi/v1"

// Job is one use of an SDK.
type Job struct {
	// Op is produce, consume, group (named "g"), create (the topic), subscribe (only TypeScript),
	// bench-produce or bench-consume.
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
	// Count is the number of 1 KiB records in a benchmark. They are slices of the first value in
	// the reply to next, with 1,000 keys.
	Count int `json:"count"`
}

// Event is a message from an adapter.
type Event struct {
	Type   string `json:"type"`
	Record Record `json:"record"`
	Error  *Error `json:"error"`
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
	// Throw fails the handler.
	Throw Action = "throw"
	// Cancel cancels the job. A handler returns normally, but has not processed its record.
	Cancel Action = "cancel"
	// Stop makes a group member commit what it has processed, and leave.
	Stop Action = "stop"
)

// Record has a nil Key if it has none.
type Record struct {
	Key     []byte   `json:"key"`
	Value   []byte   `json:"value"`
	Headers []Header `json:"headers,omitempty"`
}

// Header is one header of a Record.
type Header struct {
	Key   string `json:"key"`
	Value []byte `json:"value"`
}

// Error is what the SDK's typed error says.
type Error struct {
	Message  string    `json:"message"`
	Reason   v1.Reason `json:"reason"`
	Canceled bool      `json:"canceled"`
	Unknown  bool      `json:"unknown"`
}
