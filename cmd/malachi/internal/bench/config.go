// Package bench is the load generator. It reports throughput and latency only if every acknowledged
// record is read back exactly once, unchanged and in order per key.
//
// A Bench is used once, by one goroutine, and Run owns all goroutines that it starts. Suite
// measures the project's performance targets, each against fresh broker processes.
package bench

import (
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Config describes a run. Zero values select the defaults.
type Config struct {
	// Server is the base URL of the broker's API. Required.
	Server string
	// Ops is the base URL of its operations port, for the broker's own counters. Empty: the report
	// has none.
	Ops string
	// Connection has the TLS settings and the credential for Server and Ops.
	Connection client.Config `json:"-"`
	// RecordBytes is the size of a record's key and value together; at least MinRecordBytes; 0
	// means 1024.
	RecordBytes int
	// Batch is the number of records per request, with one request in flight per producer. 0 lets
	// the SDK batch.
	Batch int
	// InFlight limits each producer's unacknowledged records with SDK batching. 0 leaves only the
	// SDK's buffer limit.
	InFlight int
	// Producers is the number of record streams, each with its own keys; 0 means 1.
	Producers int
	// Keys is the number of keys of a producer; 0 means 16.
	Keys int
	// Topics is the number of topics, written round-robin; 0 means 1.
	Topics int
	// Ranges is the number of ranges of a topic, a power of two; 0 means 1.
	Ranges int
	// Consumers is the number of concurrent consumers per topic. Records are verified even with 0.
	Consumers int
	// Duration is how long to produce; 0 means 10 s.
	Duration time.Duration
	// Records limits the number of records, rounded up to whole batches; 0 means no limit.
	Records int64
	// Rate is the total records per second of an open loop, where latency counts from the scheduled
	// time. 0 selects a closed loop.
	Rate float64
	// Compression is none, s2 or zstd; empty means none. With none the values are random bytes,
	// else words that shrink about threefold.
	Compression string
	// ReadPass measures read throughput in an extra pass without verification.
	ReadPass bool
	// Prefix is the prefix of the topic names; empty means "bench".
	Prefix string
	// Keep skips deleting the topics.
	Keep bool
}

const (
	// MinRecordBytes is the size of a key and a value's stamp.
	MinRecordBytes = keyBytes + stampBytes

	maxProducers = 1024
	maxKeys      = 1 << 20
	maxTopics    = 10_000
	maxReaders   = 4096
)

func (c Config) withDefaults() Config {
	def := func(p *int, v int) {
		if *p == 0 {
			*p = v
		}
	}
	def(&c.RecordBytes, 1024)
	def(&c.Producers, 1)
	def(&c.Keys, 16)
	def(&c.Topics, 1)
	def(&c.Ranges, 1)
	if c.Duration == 0 {
		c.Duration = 10 * time.Second
	}
	if c.Compression == "" {
		c.Compression = batch.CodecNone.String()
	}
	if c.Prefix == "" {
		c.Prefix = "bench"
	}
	return c
}

// Validate returns all errors joined, each wrapping storage.ErrInvalid.
func (c Config) Validate() error {
	c = c.withDefaults()
	var faults []error
	fault := func(format string, args ...any) {
		faults = append(faults, fmt.Errorf(format+": %w", append(args, storage.ErrInvalid)...))
	}
	within := func(name string, v, low, high int) {
		if v < low || v > high {
			fault("%s is %d, want %d to %d", name, v, low, high)
		}
	}
	if ops := c.Connection; c.Ops != "" && ops.Credential != nil {
		ops.Servers = []string{c.Ops}
		faults = append(faults, ops.Validate())
	}
	if c.Server == "" {
		fault("no server")
	}
	within("record-bytes", c.RecordBytes, MinRecordBytes, storage.MaxRecordBytes)
	within("batch", c.Batch, 0, storage.MaxBatchRecords)
	within("in-flight", c.InFlight, 0, 1_000_000)
	within("producers", c.Producers, 1, maxProducers)
	within("keys", c.Keys, 1, maxKeys)
	within("topics", c.Topics, 1, maxTopics)
	within("ranges", c.Ranges, 1, storage.MaxInitialRanges)
	within("consumers", c.Consumers, 0, maxReaders/min(c.Topics, maxReaders))
	if c.Ranges&(c.Ranges-1) != 0 {
		fault("ranges is %d, want a power of two", c.Ranges)
	}
	if c.Duration < 0 || c.Records < 0 || c.Rate < 0 {
		fault("duration, records and rate must not be negative")
	}
	if c.Batch > 0 && c.InFlight > 0 {
		fault("in-flight applies only to SDK batching and cannot be combined with batch")
	}
	if n := c.Batch * (c.RecordBytes + 64); n > storage.MaxBatchBytes {
		fault("a batch of %d records of %d bytes is above the limit of %d bytes",
			c.Batch, c.RecordBytes, storage.MaxBatchBytes)
	}
	if n := c.Producers * c.Topics * c.Keys; n > 1<<26 {
		fault("producers x topics x keys is %d, want at most %d", n, 1<<26)
	}
	if _, err := batch.ParseCodec(c.Compression); err != nil {
		fault("compression is %.40q, want none, s2 or zstd", c.Compression)
	}
	return errors.Join(faults...)
}
