package schemas

import (
	"context"
	"crypto/sha256"
	"fmt"
	"sync"

	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/avro"
	"github.com/malachilog/malachi/internal/schema/formats"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/internal/slots"
)

const (
	// maxCachedBytes bounds the weights of the cached schemas. A weight is about the size of the
	// source, and the compiled schema is up to 50 times larger.
	maxCachedBytes, minEntryBytes = 4 << 20, 512
	// maxCompilations run at a time, because one can allocate 100 MiB.
	maxCompilations = 2
	// compileCost is what a byte of source counts against the caller's rate, if it is not cached.
	compileCost = 16
)

// compiledCache holds the recently used schemas, and the errors of those that cannot be compiled.
type compiledCache struct {
	running *slots.Pool

	mu      sync.Mutex
	entries lru.Map[registry.Digest, *compiledEntry]
	bytes   int
}

type compiledEntry struct {
	schema schema.Schema
	form   *schema.Form // in place of schema
	err    error
	bytes  int
}

// DigestSource identifies a source that has no digest from the built-in registry.
func DigestSource(source *schema.Source) registry.Digest {
	h := sha256.New()
	_, _ = fmt.Fprintf(h, "source %q %q %q", source.Type, source.Text, source.References)
	return registry.Digest(h.Sum(nil))
}

// Compile is formats.Compile through the cache, and charges the caller for a miss. It also fails
// with storage.ErrOverloaded, once ctx has ended.
func (s *Service) Compile(ctx context.Context, source *schema.Source) (schema.Schema, error) {
	found, err := s.compile(ctx, &Known{
		Digest: DigestSource(source), ReadSource: func() (*schema.Source, error) { return source, nil },
	})
	return found.Schema, err
}

// Describe is formats.Describe, as Compile is formats.Compile.
func (s *Service) Describe(ctx context.Context, source *schema.Source) (*schema.Form, error) {
	key := DigestSource(source)
	e := s.compiled.load(ctx, &Known{
		Digest:     sha256.Sum256(append([]byte("form"), key[:]...)),
		ReadSource: func() (*schema.Source, error) { return source, nil },
	}, func(e *compiledEntry, source *schema.Source) { e.form, e.err = formats.Describe(source) })
	return e.form, e.err
}

func (s *Service) compile(ctx context.Context, k *Known) (schema.Compiled, error) {
	e := s.compiled.load(ctx, k, func(e *compiledEntry, source *schema.Source) {
		e.schema, e.err = formats.Compile(source)
	})
	compiled := schema.Compiled{Schema: e.schema, ID: k.ID, Type: k.Type, Weight: e.bytes}
	if avro.IsBytes(e.schema) {
		compiled.LengthBefore = s.deps.RawBytesTime()
	}
	return compiled, e.err
}

// A filler sets the result of an entry.
type filler func(*compiledEntry, *schema.Source)

func (c *compiledCache) load(ctx context.Context, k *Known, fill filler) *compiledEntry {
	if e := c.get(k.Digest); e != nil {
		return e
	}
	release, err := acquireSlot(ctx, c.running)
	if err != nil {
		return &compiledEntry{err: err}
	}
	defer release()
	e := c.get(k.Digest)
	if e == nil {
		e = compileEntry(k, fill)
		c.put(k.Digest, e)
		admission.From(ctx).ChargeWork(e.bytes * compileCost)
	}
	return e
}

func compileEntry(k *Known, fill filler) *compiledEntry {
	source, err := k.ReadSource()
	e := &compiledEntry{err: err, bytes: minEntryBytes}
	if err == nil {
		fill(e, source)
		e.bytes += len(source.Text)
		for _, r := range source.References {
			e.bytes += len(r.Text)
		}
	}
	if c, ok := e.schema.(interface{ CountSteps() int }); ok {
		e.bytes += c.CountSteps() / 4
	}
	if e.form != nil {
		e.bytes += (len(e.form.Descriptor) + len(e.form.Text)) / 50 // it repeats the full name of each field's type
	}
	return e
}

func (c *compiledCache) get(key registry.Digest) *compiledEntry {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.entries.Get(key)
}

func (c *compiledCache) put(key registry.Digest, e *compiledEntry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.entries.Peek(key) != nil {
		return
	}
	c.entries.Put(key, e)
	for c.bytes += e.bytes; c.bytes > maxCachedBytes; {
		c.bytes -= c.entries.RemoveOldest().bytes
	}
}
