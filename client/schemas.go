package client

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"time"

	"connectrpc.com/connect/v2"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Schemas returns the generated client that finds schemas and encodes JSON with them, which behaves
// like Admin.
func (c *Client) Schemas() malachiv1connect.SchemaServiceClient { return c.schemas }

// CallRegistry sends a request of the built-in registry's REST API to a healthy broker, with the
// client's credential. Its URL is relative to the registry, such as /subjects. A response is
// returned whatever its status, and an error is an *Error.
func (c *Client) CallRegistry(req *http.Request) (*http.Response, error) {
	const op = "call the schema registry"
	s := c.brokers.pick(0)
	address, err := url.Parse(s.base + "/registry" + req.URL.RequestURI())
	if err != nil {
		return nil, AsError(op, err)
	}
	req = req.Clone(req.Context())
	req.URL, req.Host = address, ""
	health := monitoredStream{brokers: c.brokers, server: s, began: time.Now()}
	res, err := s.sender.Do(req)
	switch {
	case err == nil:
		return res, nil
	case errors.Is(err, context.DeadlineExceeded):
		err = connect.NewError(connect.CodeDeadlineExceeded, err.Error()).WithCause(err)
	default:
		err = failCall(err)
	}
	return nil, AsError(op, health.recordResult(err))
}

// Decoded describes the key and the value of a record that was decoded.
type Decoded struct {
	// Key and Value are nil if that part names no schema, and is as it was stored.
	Key, Value *SchemaUse
}

// SchemaUse is the schema that a key or value names.
type SchemaUse struct {
	// ID is 0 if the record has a GUID that is not known.
	ID int32
	// Type is AVRO, PROTOBUF or JSON, or empty if the schema is not known.
	Type string
	// Error is why the record has the stored bytes instead of JSON, or empty.
	Error string
	// Message is the full name of the Protobuf message, or of the branch of an Avro union of
	// records. It is empty for the only top-level type of a schema.
	Message string
}

// IsJSON reports whether the key or value was replaced by JSON. u may be nil.
func (u *SchemaUse) IsJSON() bool { return u != nil && u.Error == "" }

func toDecoded(m *malachiv1.FetchedRecord) *Decoded {
	if m.GetKeySchema() == nil && m.GetValueSchema() == nil {
		return nil
	}
	convert := func(u *malachiv1.SchemaUse) *SchemaUse {
		if u == nil {
			return nil
		}
		return &SchemaUse{u.GetId(), u.GetType(), u.GetError(), u.GetMessage()}
	}
	return &Decoded{convert(m.GetKeySchema()), convert(m.GetValueSchema())}
}

// applyDecode makes the consumer's own filter search the text that the broker searches.
func (c *Consumer) applyDecode() {
	if c.cfg.Decode != nil && c.filter != nil && len(c.filter.Contains) > 0 {
		c.filter.Decode = func(r *batch.Record, appended storage.Time) []byte {
			return c.cfg.Decode(new(toRecord(r, time.Unix(0, int64(appended)))))
		}
	}
}

func (c *Consumer) decodes() bool { return c.filter != nil && c.filter.Decode != nil }

func reportUndecoded(report *malachiv1.DecodeReport, to func(count int, reason string)) {
	if report.GetFailed() > 0 && to != nil {
		to(int(report.GetFailed()), report.GetReason())
	}
}
