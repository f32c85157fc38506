package schemas

import (
	"context"
	"encoding/binary"
	"testing"

	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/schema"
	"github.com/malachilog/malachi/storage/schema/formats"
	"github.com/malachilog/malachi/storage/schema/registry"
)

type fixedStore struct{ table *registry.Table }

func (s fixedStore) CachedSchemas() *registry.Table                       { return s.table }
func (s fixedStore) ReadSchemas(context.Context) (*registry.Table, error) { return s.table, nil }

func TestValidationChargesTheCallerOfTheContext(t *testing.T) {
	draft := registry.Draft{Subject: "t-value", Type: schema.Avro, Text: `{"type":"array","items":"null"}`}
	r, err := registry.NewTable().Prepare(&draft, formats.Compile)
	if err != nil {
		t.Fatal(err)
	}
	table, version, err := registry.NewTable().Register(r)
	if err != nil {
		t.Fatal(err)
	}
	var caller fakecluster.Caller
	ctx, _, err := admission.New(admission.Config{}, admission.Deps{Gate: &caller}).
		Admit(t.Context(), admission.Call{Limit: storage.LimitRequest})
	if err != nil {
		t.Fatal(err)
	}
	const items = 100_000
	value := append(binary.AppendVarint(schema.AppendPrefix(nil, version.ID), items), 0)
	err = New(Deps{Store: fixedStore{table}}).NewValidator(ctx, "t", false, true)(&batch.Record{Value: value})
	if err != nil || caller.Charged < items {
		t.Errorf("%d bytes were charged: %v", caller.Charged, err)
	}
}
