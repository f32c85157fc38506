package codec

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
)

const (
	// ScanTimeout limits a call in which a broker can read a whole topic.
	ScanTimeout  = 24 * time.Hour
	probeTimeout = 8 * time.Second
	// subjectTimeout limits a lookup whose failure is no error.
	subjectTimeout = 3 * time.Second
)

// MayHaveEncodedKeys reports whether a topic's keys have schemas, or an error leaves that open. It
// never fails, because the read that follows reports the cause.
func MayHaveEncodedKeys(ctx context.Context, s *session.Session, topic string) bool {
	res, err := session.CallWithTimeout(ctx, s, probeTimeout, "examine the keys", s.ResolveKey,
		&v1.ResolveKeyRequest{Topic: topic, Purpose: v1.ResolveKeyRequest_PROBE})
	if exit.Code(err) == exit.Denied {
		return HasKeySubject(ctx, s, topic)
	}
	return res.HasEncodedKeys || err != nil
}

// HasKeySubject reports whether the caller sees the subject TOPIC-key, or an outage leaves that
// open.
func HasKeySubject(ctx context.Context, s *session.Session, topic string) bool {
	ctx, cancel := context.WithTimeout(ctx, subjectTimeout)
	defer cancel()
	_, _, err := fetchSource(ctx, s, &v1.SchemaName{Subject: topic + "-key"})
	return err == nil || ctx.Err() != nil || exit.Code(err) == exit.Unavailable
}

// HasEncodedKey reports whether a record's key names a schema, in its prefix or in a header.
func HasEncodedKey(r *client.Record) bool {
	_, isFramed := parseFrame(r.Key, r, schema.KeyHeader)
	return isFramed && r.Key != nil
}

// Data returns bytes as a payload.
func Data(b []byte) *v1.Payload { return &v1.Payload{Form: &v1.Payload_Data{Data: b}} }

// Hints say how a command's flags solve the problems that a broker reports about a key.
type Hints map[v1.KeyProblem_Kind]string

// Warn prints warnings with their hints.
func (h Hints) Warn(w io.Writer, warnings []*v1.KeyProblem) {
	for _, p := range warnings {
		terminal.Say(w, "malachi: warning: %s", strings.TrimSuffix(p.GetText()+": "+h[p.GetKind()], ": "))
	}
}

// Explain adds an outcome and a hint to the refusal of a key, and returns other errors unchanged.
func (h Hints) Explain(outcome string, err error) error {
	e, isCall := errors.AsType[*client.Error](err)
	if !isCall || e.Metadata["key_problem"] == "" {
		return err
	}
	kind := v1.KeyProblem_Kind(v1.KeyProblem_Kind_value[e.Metadata["key_problem"]])
	if h[kind] != "" {
		outcome += " (" + h[kind] + ")"
	}
	if kind == v1.KeyProblem_UNDECODED { // its exit code is 1, not that of a conflict
		err = errors.New(e.Message)
	}
	return fmt.Errorf("%s: %w", outcome, err)
}

// ResolveFilter makes the Key of a filter select that key in every encoding. The filter then uses
// the decoder.
func (d *Decoder) ResolveFilter(ctx context.Context, s *session.Session, topic string, f *client.Filter) {
	if f.Key != nil && MayHaveEncodedKeys(ctx, s, topic) {
		f.DecodedKey, f.MatchKey = f.Key, d.MatchKey(topic, f.Key)
		f.Key = nil
	}
}

// MatchKey returns the broker's test for a decoded key, for records that are read as stored.
func (d *Decoder) MatchKey(topic string, text []byte) func(*client.Record) bool {
	key := &schema.Key{Text: text, Topic: topic}
	return func(r *client.Record) bool {
		isMatch, err := key.Match(&d.inner, r.Key, d.prepare(r, schema.KeyHeader))
		d.stopIfMissing(err)
		if err != nil && d.err == nil {
			d.report.AddUnsearched(1, exit.Message(err))
		}
		return isMatch
	}
}

func hasReason(err error, reason v1.Reason) bool {
	e, ok := errors.AsType[*client.Error](err)
	return ok && e.Reason == reason
}
