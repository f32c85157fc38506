// Package keyforms finds the forms in which a topic stores a key. The bytes of a key depend on the
// version of its schema, on the place of the schema's ID and on the serializer, whereas lookups,
// compaction and erasure compare bytes.
//
//   - resolve.go and erase.go select the forms for each purpose.
//   - probe.go finds out whether a topic's keys have schemas at all.
//   - scan.go reads the whole topic. For a caller who may not, lookup.go reads the forms that
//     predict.go expects.
//   - types.go keeps apart keys that have the same JSON, such as user 1 and order 1.
//   - spellings.go finds keys that have different JSON, but may be the same key.
//
// It keeps no state between calls, and starts no goroutines. No error contains the key, because
// errors are logged.
package keyforms

import (
	"context"
	"errors"
	"fmt"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage/batch"
)

// Source reads one topic and the schemas for one caller.
type Source interface {
	// ReadLast is the RPC. It fails with ErrLimited if the caller may not use the filter.
	ReadLast(context.Context, *v1.ReadLastRequest) (*v1.ReadLastResponse, error)
	// ReadOldest returns up to count of the oldest records, in the encoding DATA.
	ReadOldest(ctx context.Context, count int) ([]*v1.FetchedRecord, error)
	// SurveyKeys reports whether any key of the topic names a schema. It continues where earlier
	// calls have stopped.
	SurveyKeys(context.Context) (bool, error)
	// MayHaveSchemas is false if the registry is known to be empty.
	MayHaveSchemas(context.Context) bool
	GetSchema(context.Context, *v1.GetSchemaRequest) (*v1.GetSchemaResponse, error)
	NewDecoder(context.Context) *schema.Decoder
}

// ErrLimited refuses a read beyond the keys of the caller's token.
var ErrLimited = &access.Denial{
	Cause: access.NotPermitted,
	Text:  "the token is limited to some keys: look up a key within the limit that `malachi whoami` shows",
}

// Query names a key.
type Query struct {
	Topic string
	// Text is as in schema.Key.
	Text []byte
	// Type, unless it is empty, excludes the keys whose type has another full name.
	Type string
	// ReadsPastMarkers lets an erasure see the records that a withdrawn one has left.
	ReadsPastMarkers bool
}

// Resolver finds the forms of one key, for one call.
type Resolver struct {
	// Warnings say why the result may be incomplete, and Gaps are the losses on the way.
	Warnings []*v1.KeyProblem
	Gaps     []*v1.Gap

	query   Query
	source  Source
	key     schema.Key
	decoder *schema.Decoder

	versions    []version
	versionsErr error
	hasVersions bool

	types     []string // the latest names of the types in which the key has values, or will be erased
	undecoded int      // keys whose schema is not available
	reason    string   // for the first of them
}

// New returns a resolver. It does no I/O.
func New(ctx context.Context, source Source, q Query) *Resolver {
	key := schema.Key{Text: q.Text, Topic: q.Topic}
	return &Resolver{query: q, source: source, key: key, decoder: source.NewDecoder(ctx)}
}

func (k *Resolver) warn(kind v1.KeyProblem_Kind, format string, args ...any) {
	k.Warnings = append(k.Warnings, &v1.KeyProblem{Kind: kind, Text: fmt.Sprintf(format, args...)})
}

func refuse(kind v1.KeyProblem_Kind, format string, args ...any) error {
	reason := v1.Reason_CONFLICT
	if kind == v1.KeyProblem_MISFIT {
		reason = v1.Reason_INVALID_ARGUMENT
	}
	return rpc.Fail(reason, map[string]string{"key_problem": kind.String()}, format, args...)
}

func isRefusal(err error) bool {
	e, ok := errors.AsType[*rpc.Error](err)
	return ok && e.Metadata["key_problem"] != ""
}

// form is one way in which a topic stores a key.
type form struct {
	Key []byte
	// Headers name its schema, unless it has a prefix or no schema.
	Headers []batch.RecordHeader
	Last    record
	// HasValue means that one of its records is not a tombstone.
	HasValue bool

	typeName  string
	valueTime time.Time // of its newest value
}

func hasValue(f form) bool { return f.HasValue }

func formsToProto(forms []form) (out []*v1.KeyForm) {
	for _, f := range forms {
		one := &v1.KeyForm{Key: f.Key}
		if n := len(f.Headers); n > 0 {
			one.KeySchemaHeader = f.Headers[n-1].Value
		}
		out = append(out, one)
	}
	return out
}
