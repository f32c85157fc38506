// Package formats compiles a schema of any type. It links the libraries of all three.
package formats

import (
	"fmt"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/avro"
	"github.com/malachilog/malachi/internal/schema/jsonschema"
	"github.com/malachilog/malachi/internal/schema/protobuf"
	"github.com/malachilog/malachi/storage"
)

// Compile parses a schema with its references. Errors: storage.ErrInvalid, *storage.LimitError.
func Compile(source *schema.Source) (schema.Schema, error) {
	switch source.Type {
	case schema.Avro:
		return avro.Compile(source)
	case schema.Protobuf:
		return protobuf.Compile(source)
	case schema.JSON:
		return jsonschema.Compile(source)
	}
	return nil, fmt.Errorf(
		"unknown schema type %.50q: want AVRO, PROTOBUF or JSON: %w",
		source.Type,
		storage.ErrInvalid,
	)
}

// Describe returns the form of an Avro or Protobuf schema. It costs as much as Compile, and has its
// errors.
func Describe(source *schema.Source) (*schema.Form, error) {
	if source.Type == schema.Protobuf {
		return protobuf.Describe(source)
	}
	return avro.Describe(source)
}
