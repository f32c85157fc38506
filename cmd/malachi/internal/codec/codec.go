// Package codec converts keys and values between JSON and the wire format of a schema registry,
// with the schemas that the brokers serve. It starts no goroutines.
package codec

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/avro"
	"github.com/malachilog/malachi/internal/schema/formats"
	"github.com/malachilog/malachi/storage"
)

// ParseSubject parses SUBJECT[@VERSION]. The version 0 means the latest. A subject that ends like a
// version needs one after it.
func ParseSubject(text string) (subject string, version int32, _ error) {
	subject = text
	if before, after, found := strings.CutLast(text, "@"); found && after == "latest" {
		subject = before
	} else if found && strings.Trim(after, "-0123456789") == "" {
		n, err := strconv.ParseInt(after, 10, 32)
		if err != nil || n < 1 {
			return "", 0, exit.Usage("%q: want a version of at least 1 after the @, or latest", text)
		}
		subject, version = before, int32(n)
	}
	if subject == "" {
		return "", 0, exit.Usage("%q: want SUBJECT or SUBJECT@VERSION", text)
	}
	return subject, version, nil
}

func toSchemaName(name schema.Name) *v1.SchemaName {
	if name.ID == 0 {
		return &v1.SchemaName{Guid: name.GUID[:]}
	}
	return &v1.SchemaName{Id: int32(name.ID)}
}

func fetchSource(
	ctx context.Context, s *session.Session, name *v1.SchemaName,
) (*schema.Source, *v1.GetSchemaResponse, error) {
	res, err := session.Call(ctx, s, "get schema", s.Schemas().GetSchema,
		&v1.GetSchemaRequest{Schema: name})
	if err != nil {
		return nil, nil, err
	}
	source := &schema.Source{Type: schema.Type(res.GetType()), Text: res.GetText()}
	for _, r := range res.GetReferences() {
		source.References = append(source.References, schema.Reference{Name: r.GetName(), Text: r.GetText()})
	}
	return source, res, nil
}

func fetchSchema(
	ctx context.Context, s *session.Session, name *v1.SchemaName,
) (schema.Compiled, *v1.GetSchemaResponse, error) {
	source, res, err := fetchSource(ctx, s, name)
	if err != nil {
		return schema.Compiled{}, nil, err
	}
	compiled, err := formats.Compile(source)
	if err != nil {
		return schema.Compiled{}, nil, fmt.Errorf("compile the schema: %w", err)
	}
	out := schema.Compiled{Schema: compiled, ID: schema.ID(res.GetId()), Type: source.Type}
	if avro.IsBytes(compiled) {
		out.LengthBefore = storage.Never
		if at := res.GetRawBytesTime(); at != nil {
			out.LengthBefore = storage.Time(at.AsTime().UnixNano())
		}
	}
	return out, res, nil
}
