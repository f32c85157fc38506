// Package doctor checks that a bucket meets Malachi's requirements, and suggests fixes.
//
// It writes under one random prefix and cleans up afterwards, even if the context is canceled. No
// goroutine outlives a call. If the bucket is wrapped by package retry, transient errors are not
// reported as faults.
package doctor

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"time"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

// Level is the severity of a finding.
type Level string

// The levels.
const (
	OK      Level = "ok"
	Warning Level = "warning" // usable, with a caveat
	Fault   Level = "fault"   // records may be lost, or cannot be stored, found or removed
)

// Finding is the outcome of one check, on one line: what was seen and, if it is not fine, what to
// do.
type Finding struct {
	Check string `json:"check"`
	Level Level  `json:"level"`
	Text  string `json:"text"`
	// NotChecked marks the warning about a requirement that the store may or may not meet.
	NotChecked bool `json:"notChecked,omitempty"`
}

// checkTimeout limits each check.
const checkTimeout = time.Minute

// MaxSkew is how far the store's clock may be from this machine's.
const MaxSkew = time.Minute

// Examine runs all checks, and reports those that the store does not permit as warnings.
// If the first put fails, it returns only that finding.
func Examine(ctx context.Context, b objectstore.Bucket) []Finding {
	p := newChecker(b)
	if !p.runCheck(ctx, "put", p.checkPut) {
		first := p.found
		p.runCheck(context.WithoutCancel(ctx), "delete", p.cleanUp)
		return first
	}
	p.runCheck(ctx, "range", p.checkRangeGet)
	lists := p.runCheck(ctx, "list", p.checkList)
	p.runCheck(ctx, "conditional put", p.checkConditionalPut)
	p.runCheck(ctx, "multipart", p.checkMultipart)
	p.runCheck(ctx, "upload list", p.checkUploadList)
	p.runCheck(ctx, "checksum", p.checkChecksums)
	if lists {
		p.runCheck(ctx, "list order", p.checkListOrder)
	}
	asked, cancel := withCheckTimeout(ctx)
	rules, err := objectstore.RulesOf(asked, b, "")
	cancel()
	if !errors.Is(err, objectstore.ErrNoProber) { // a directory has no clock, rules or versions
		p.runCheck(ctx, "clock", p.checkClock)
		p.runCheck(ctx, "lifecycle", func(context.Context) (string, error) { return checkLifecycle(rules, err) })
		p.runCheck(ctx, "versioning", func(ctx context.Context) (string, error) {
			return p.checkVersioning(ctx, rules)
		})
	}
	p.runCheck(context.WithoutCancel(ctx), "delete", p.cleanUp)
	return p.found
}

// Brief runs a broker's startup checks: reachability, conditional puts, listing and clock skew. It
// returns only faults.
func Brief(ctx context.Context, b objectstore.Bucket) []Finding {
	p := newChecker(b)
	if p.runCheck(ctx, "conditional put", p.checkConditionalPut) {
		p.runCheck(ctx, "list", p.checkList)
		p.runCheck(ctx, "clock", p.checkClock)
	}
	// The cleanup always runs, but its failure is reported only if no check has failed.
	out := p.faults()
	p.runCheck(context.WithoutCancel(ctx), "delete", p.cleanUp)
	if len(out) == 0 {
		out = p.faults()
	}
	return out
}

// checker holds the state of one run.
type checker struct {
	b       objectstore.Bucket
	prefix  string
	keys    []string
	uploads []objectstore.Upload
	found   []Finding
	// first is the key of an object written between from and to, by the local clock.
	first    string
	from, to time.Time
}

func newChecker(b objectstore.Bucket) *checker {
	var id [8]byte
	_, _ = rand.Read(id[:]) // never fails
	// No slash, which would leave a subdirectory in a directory bucket.
	return &checker{b: b, prefix: "doctor-" + hex.EncodeToString(id[:]) + "-"}
}

// findingError carries a warning or fault from a check. Any other error is a store failure and
// counts as a fault.
type findingError struct {
	level Level
	text  string
	// notChecked is as in Finding.
	notChecked bool
}

func (c findingError) Error() string { return c.text }

func fault(format string, args ...any) error {
	return findingError{level: Fault, text: fmt.Sprintf(format, args...)}
}

func warn(format string, args ...any) error {
	return findingError{level: Warning, text: fmt.Sprintf(format, args...)}
}

// skipBecause reports why a requirement could not be checked.
func skipBecause(format string, args ...any) error {
	return findingError{level: Warning, text: "not checked, because " + fmt.Sprintf(format, args...), notChecked: true}
}

func withCheckTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeoutCause(ctx, checkTimeout,
		fmt.Errorf("%w: no response within %v", retry.ErrStalled, checkTimeout))
}

// runCheck runs one check, records its finding, and reports whether it found no fault.
func (p *checker) runCheck(ctx context.Context, name string, do func(context.Context) (string, error)) bool {
	ctx, cancel := withCheckTimeout(ctx)
	defer cancel()
	text, err := do(ctx)
	f := Finding{Check: name, Level: OK, Text: text}
	if c, ok := errors.AsType[findingError](err); ok {
		f.Level, f.Text, f.NotChecked = c.level, c.text, c.notChecked
	} else if err != nil {
		f.Level, f.Text = Fault, Explain(err)
	}
	p.found = append(p.found, f)
	return f.Level != Fault
}

func (p *checker) faults() (out []Finding) {
	for _, f := range p.found {
		if f.Level == Fault {
			out = append(out, f)
		}
	}
	return out
}

func (p *checker) key(name string) string { return p.prefix + name }

// putTracked puts an object and remembers to remove it, also if the outcome is not known.
func (p *checker) putTracked(
	ctx context.Context, name string, c objectstore.Content, opts objectstore.PutOptions,
) error {
	key, from := p.key(name), time.Now()
	p.keys = append(p.keys, key)
	_, err := objectstore.Send(ctx, p.b, key, c, objectstore.SendOptions{PutOptions: opts})
	if err == nil && p.first == "" {
		p.first = key
		p.from = from
		p.to = time.Now()
	}
	return err
}
