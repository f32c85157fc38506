package schemas

import (
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/formats"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/internal/fakecluster"
	"github.com/malachilog/malachi/services/internal/slots"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

type fixedStore struct {
	table *registry.Table
	reads atomic.Int32
}

func (s *fixedStore) CachedSchemas() *registry.Table { return s.table }

func (s *fixedStore) ReadSchemas(context.Context) (*registry.Table, error) {
	s.reads.Add(1)
	return s.table, nil
}

// newService returns a running service, and the prefix of the one schema of t-value.
func newService(t *testing.T, text string) (*Service, *fixedStore, []byte) {
	draft := registry.Draft{Subject: "t-value", Type: schema.Avro, Text: text}
	if strings.Contains(text, "pattern") {
		draft.Type = schema.JSON
	}
	r, err := registry.NewTable().Prepare(&draft, formats.Compile)
	if err != nil {
		t.Fatal(err)
	}
	table, version, err := registry.NewTable().Register(r)
	if err != nil {
		t.Fatal(err)
	}
	store := &fixedStore{table: table}
	s := New(Deps{Store: store})
	go s.Run(t.Context())
	return s, store, slices.Clip(schema.AppendPrefix(nil, version.ID))
}

const nulls = `{"type":"array","items":"null"}`

func appendArray(prefix []byte, items int64) []byte {
	return append(binary.AppendVarint(prefix, items), 0)
}

func admit(t *testing.T, caller *fakecluster.Caller, peer string) context.Context {
	ctx, _, err := admission.New(admission.Config{}, admission.Deps{Gate: caller}).
		Admit(t.Context(), admission.Call{Limit: storage.LimitRequest, Peer: peer})
	if err != nil {
		t.Fatal(err)
	}
	return ctx
}

func TestValidationChargesTheCallerOfTheContext(t *testing.T) {
	s, _, prefix := newService(t, nulls)
	var caller fakecluster.Caller
	const items = 100_000
	err := s.NewValidator(admit(t, &caller, ""), "t", false, true)(
		&batch.Record{Value: appendArray(prefix, items)})
	if err != nil || caller.Charged < items {
		t.Errorf("%d bytes were charged: %v", caller.Charged, err)
	}
}

func TestKeySchemaCanTakeTheKeyFieldAsItIsSpelled(t *testing.T) {
	s, store, _ := newService(t,
		`{"type":"record","name":"R","fields":[{"name":"at","type":{"type":"long","logicalType":"timestamp-millis"}}]}`)
	r, err := store.table.Prepare(&registry.Draft{Subject: "t-key", Type: schema.Avro, Text: `"long"`}, formats.Compile)
	if err != nil {
		t.Fatal(err)
	}
	table, version, err := store.table.Register(r)
	if err != nil {
		t.Fatal(err)
	}
	store.table = table
	encode, err := s.NewEncoder(t.Context(), "t", "at", true, true)
	if err != nil {
		t.Fatal(err)
	}
	record := batch.Record{Key: []byte("1700000000000"), Value: []byte(`{"at":1700000000000}`)}
	want := binary.AppendVarint(schema.AppendPrefix(nil, version.ID), 1700000000000)
	if err := encode(&record); err != nil || !slices.Equal(record.Key, want) {
		t.Errorf("got the key %x and %v, want %x", record.Key, err, want)
	}
}

func TestEmptyStringInAUnionIsAKey(t *testing.T) {
	s, _, _ := newService(t, `{"type":"record","name":"R","fields":[{"name":"u","type":["null","string"]}]}`)
	encode, err := s.NewEncoder(t.Context(), "t", "u.string", false, true)
	if err != nil {
		t.Fatal(err)
	}
	record := batch.Record{Key: []byte{}, Value: []byte(`{"u":{"string":""}}`)}
	if err := encode(&record); err != nil || record.Key == nil || len(record.Key) > 0 {
		t.Errorf("got the key %q and %v, want an empty key", record.Key, err)
	}
}

func TestKnownSchemaCostsNoRead(t *testing.T) {
	s, store, prefix := newService(t, nulls)
	value := appendArray(prefix, 1)
	text, c, err := s.NewDecoder(t.Context()).AppendJSON(nil, value, nil, schema.ValueHeader)
	_, found := s.GetSchema(t.Context(), &v1.GetSchemaRequest{Schema: &v1.SchemaName{Id: int32(c.ID)}})
	err = errors.Join(err, found, s.NewValidator(t.Context(), "t", false, true)(&batch.Record{Value: value}))
	if err != nil || string(text) != "[null]" || store.reads.Load() != 0 {
		t.Errorf("decoded %s with %d reads: %v", text, store.reads.Load(), err)
	}
	_, _, err = s.NewDecoder(t.Context()).AppendJSON(nil, schema.AppendPrefix(nil, 7), nil, schema.ValueHeader)
	if !errors.Is(err, errHidden) || store.reads.Load() != 1 {
		t.Errorf("an unknown schema has taken %d reads: %v", store.reads.Load(), err)
	}
}

func TestPatternCountsInTheCacheAndAdmitsALargeWrite(t *testing.T) {
	s, _, prefix := newService(t, `{"pattern":"^.{1,1000}$"}`)
	check := s.NewValidator(t.Context(), "t", false, true)
	for range 1000 {
		if err := check(&batch.Record{Value: append(prefix, `"`+strings.Repeat("x", 120)+`"`...)}); err != nil {
			t.Fatal(err)
		}
	}
	if s.compiled.bytes < 2000 {
		t.Errorf("2,000 instructions weigh %d bytes", s.compiled.bytes)
	}
}

func TestCallThatHasEndedGetsNoSlot(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for range 100 {
		if _, err := acquireSlot(ctx, slots.New(2, errBusy)); err == nil {
			t.Fatal("it has got one")
		}
	}
}

func TestRefusalSaysThatTheSubjectIsMissing(t *testing.T) {
	s, _, _ := newService(t, nulls)
	for topic, isMissing := range map[string]bool{"t": false, "other": true} {
		err := s.NewValidator(t.Context(), topic, false, true)(&batch.Record{Value: []byte("plain")})
		if err == nil || strings.Contains(err.Error(), "has no version yet") != isMissing {
			t.Errorf("topic %s: %v", topic, err)
		}
	}
}

func TestLargeRecordsWaitForASlotOfTheirUser(t *testing.T) {
	inv.Covers(t, "INV-Y6")
	longName := `{"type":"array","items":{"type":"record","name":"R","fields":[{"type":"null","name":"` +
		strings.Repeat("n", 400) + `"}]}}`
	for name, c := range map[string]struct {
		text    string
		payload []byte
	}{
		"many steps":  {nulls, appendArray(nil, 10_000)},
		"much output": {longName, appendArray(nil, 200)},
		"much input":  {`"string"`, append(binary.AppendVarint(nil, 1<<20), make([]byte, 1<<20)...)},
	} {
		synctest.Test(t, func(t *testing.T) {
			s, _, prefix := newService(t, c.text)
			s.large = slots.New(2, errBusy)
			decode := func(ctx context.Context, payload []byte) error {
				_, _, err := s.NewDecoder(ctx).AppendJSON(nil, append(prefix, payload...), nil, schema.ValueHeader)
				return err
			}
			reader := &fakecluster.Caller{Grants: access.Grants{{Action: access.Read, Name: "t"}}}
			busy, other := admit(t, reader, "a"), admit(t, reader, "b")
			release, _ := acquireSlot(busy, s.large)
			if err := errors.Join(decode(busy, []byte{0}), decode(other, c.payload)); err != nil {
				t.Errorf("%s: a small record or another user is refused: %v", name, err)
			}
			hasty, cancel := context.WithTimeout(busy, time.Minute)
			defer cancel()
			if err := decode(hasty, c.payload); !errors.Is(err, storage.ErrOverloaded) {
				t.Errorf("%s: without a slot, the result is %v", name, err)
			}
			time.AfterFunc(time.Hour, release)
			if err := errors.Join(decode(busy, c.payload), decode(busy, c.payload)); err != nil {
				t.Errorf("%s: got %v, want no error", name, err)
			}
		})
	}
}
