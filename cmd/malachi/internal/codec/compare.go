package codec

import (
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/formats"
	"github.com/malachilog/malachi/storage"
)

// maxUnknownNames ends the lookups for keys, or for values, that are binary data of another kind.
const maxUnknownNames = 100

// Comparer checks that records mean the same in two clusters. It is for one goroutine.
type Comparer struct {
	from, to *session.Session
	warn     func(format string, args ...any)
	checked  map[schema.Name]bool
	unknown  map[string]int // by header
}

// NewComparer returns a comparer that reports the schemas that the destination lacks to warn.
func NewComparer(from, to *session.Session, warn func(format string, args ...any)) *Comparer {
	return &Comparer{from: from, to: to, warn: warn, checked: map[schema.Name]bool{}, unknown: map[string]int{}}
}

// Check fails with storage.ErrConflict if a record can name another schema in the destination. It
// does nothing if c is nil.
func (c *Comparer) Check(ctx context.Context, r *client.Record) error {
	if c == nil {
		return nil
	}
	if err := c.checkPart(ctx, r.Key, r, schema.KeyHeader); err != nil {
		return err
	}
	return c.checkPart(ctx, r.Value, r, schema.ValueHeader)
}

func (c *Comparer) checkPart(ctx context.Context, data []byte, r *client.Record, header string) error {
	frame, isFramed := parseFrame(data, r, header)
	if !isFramed || c.checked[frame.Name] || c.unknown[header] == maxUnknownNames {
		return nil
	}
	original, _, fromErr := fetchSource(ctx, c.from, toSchemaName(frame.Name))
	copied, _, toErr := fetchSource(ctx, c.to, toSchemaName(frame.Name))
	for _, err := range []error{fromErr, toErr} {
		if err != nil && !isAbsent(err) {
			return fmt.Errorf("cannot compare %s in both clusters (--ignore-schemas skips that): %w", frame.Name, err)
		}
	}
	switch {
	case fromErr != nil && toErr != nil:
		if c.unknown[header]++; c.unknown[header] == maxUnknownNames {
			c.warn("%d schema IDs are unknown in both clusters, so further ones are not compared", maxUnknownNames)
		}
	case fromErr != nil:
		return fmt.Errorf("%s is not available in the source, so it can be another schema in the destination: pass "+
			"--ignore-schemas if it is the same: %w", frame.Name, storage.ErrConflict)
	case exit.Code(toErr) == exit.Denied:
		return fmt.Errorf("cannot compare %s in both clusters (--ignore-schemas skips that): %w", frame.Name, toErr)
	case toErr != nil:
		c.warn("%s is missing in the destination, or needs a grant there: run `malachi schema import`, "+
			"so that its records can be decoded", frame.Name)
	case !isSameSchema(original, copied):
		return fmt.Errorf("%s is another schema in the destination, so its records would be misread: pipe "+
			"`consume --decode -o json` into `produce --input json --schema`, or pass --ignore-schemas: %w",
			frame.Name, storage.ErrConflict)
	}
	c.checked[frame.Name] = true
	return nil
}

func isAbsent(err error) bool {
	return hasReason(err, v1.Reason_SCHEMA_NOT_FOUND) || exit.Code(err) == exit.Denied
}

// isSameSchema ignores how a client has printed a schema.
func isSameSchema(a, b *schema.Source) bool {
	switch {
	case a.Type != b.Type:
		return false
	case a.Type == schema.JSON: // its records are read without the schema
		return true
	case a.Text == b.Text && slices.Equal(a.References, b.References):
		return true
	case a.Type == schema.Protobuf && !slices.Equal(a.References, b.References): // a form omits them
		return false
	}
	first, err := formats.Describe(a)
	second, otherErr := formats.Describe(b)
	return err == nil && otherErr == nil && first.Core == second.Core
}
