package batch

import (
	"bytes"
	"encoding/base64"
	"errors"
	"math"
	"strings"
	"testing"

	"github.com/malachilog/malachi/storage"
)

// listBarelyLarge returns records that each exceed one default limit by one, by the limit's name.
func listBarelyLarge() map[string]Record {
	return map[string]Record{
		"record_bytes":     {Value: make([]byte, storage.MaxRecordBytes+1)},
		"key_bytes":        {Key: make([]byte, storage.MaxKeyBytes+1)},
		"headers":          {Headers: make([]RecordHeader, storage.MaxHeaders+1)},
		"header_key_bytes": {Headers: []RecordHeader{{Key: make([]byte, storage.MaxHeaderKey+1)}}},
	}
}

func buildBatchOf(t *testing.T, records ...Record) ([]byte, Header) {
	t.Helper()
	var b Builder
	for i := range records {
		if err := b.Add(&records[i], 0); err != nil {
			t.Fatal(err)
		}
	}
	data, err := b.Build(nil, Options{})
	if err != nil {
		t.Fatal(err)
	}
	h, err := CheckNative(data)
	if err != nil {
		t.Fatal(err)
	}
	return data, h
}

func withVersion(data []byte, version byte) []byte {
	data = bytes.Clone(data)
	data[offVersion] = version
	writeHeaderCRC(data)
	return data
}

func TestBatchHasVersion3ExactlyIfARecordIsLarge(t *testing.T) {
	small := Record{Key: []byte("k")}
	for name, large := range listBarelyLarge() {
		data, h := buildBatchOf(t, small, large, small)
		if h.Version != 3 || DefaultLimit.AllowsAll(&h) {
			t.Errorf("%s: version %d", name, h.Version)
		}
		if _, err := Check(withVersion(data, 2)); !errors.Is(err, storage.ErrTooLarge) {
			t.Errorf("%s in version 2: %v", name, err)
		}
		if _, err := Downgrade(data); !errors.Is(err, storage.ErrTooLarge) {
			t.Errorf("%s: Downgrade returns %v", name, err)
		}
	}
	data, h := buildBatchOf(t, Record{Value: make([]byte, storage.MaxRecordBytes)}, small)
	if h.Version != 1 {
		t.Errorf("records within the default limits have version %d", h.Version)
	}
	if _, err := Check(withVersion(data, 3)); !errors.Is(err, storage.ErrInvalid) {
		t.Errorf("version 3 without a large record: %v", err)
	}
}

func TestLimitNamesItselfAndTheSettingsThatRaiseIt(t *testing.T) {
	for name, large := range listBarelyLarge() {
		exceeded, ok := errors.AsType[*storage.LimitError](DefaultLimit.Check(&large))
		if !ok || exceeded.Name != name || !strings.Contains(exceeded.Error(), "record_max_bytes") {
			t.Errorf("%s: got %v, want that limit, and advice to raise record_max_bytes", name, exceeded)
		}
		if err := (DefaultLimit + 1).Check(&large); err != nil {
			t.Errorf("%s under a higher limit: %v", name, err)
		}
	}
	err := DefaultLimit.Check(&Record{Value: make([]byte, MaxLimit+1)})
	if err == nil || strings.Contains(err.Error(), "raise") {
		t.Errorf("a record that no setting allows: %v", err)
	}
}

// The record has the most framing: all headers, and as many lengths of two bytes as fit.
func TestLargestRecordFitsEveryKindOfBatch(t *testing.T) {
	r := Record{Key: make([]byte, storage.MaxLargeKeyBytes), Time: math.MinInt64}
	for range storage.MaxLargeHeaders {
		r.Headers = append(r.Headers, RecordHeader{Key: make([]byte, 128), Value: make([]byte, 128)})
	}
	r.Value = make([]byte, int(MaxLimit)-r.Bytes())
	buildBatchOf(t, r)

	var sparse SparseBuilder
	id := base64.RawURLEncoding.EncodeToString(make([]byte, maxIDBytes))
	if err := sparse.Add(&r, MaxSpan-1, 1, id); err != nil {
		t.Fatal(err)
	}
	data, err := sparse.Build(nil, SparseOptions{End: MaxSpan, AppendTime: math.MaxInt64})
	if err != nil {
		t.Fatal(err)
	}
	if h, err := Check(data); err != nil || !h.HasLargeRecord() {
		t.Errorf("the sparse batch has version %d: %v", h.Version, err)
	}

	if data, err = BuildShadow(r.Key, 1, 0, 1); err != nil {
		t.Fatal(err)
	}
	var d Decoder
	var shadow Record
	if _, err := d.Open(data); err != nil || !d.Next(&shadow) || !bytes.Equal(shadow.Key, r.Key) {
		t.Errorf("the shadow tombstone has a key of %d bytes: %v, %v", len(shadow.Key), err, d.Err())
	}
}

func TestOnlyThePartWithTheLargeRecordHasVersion3(t *testing.T) {
	halves := []storage.Slice{{Prefix: 0, Depth: 1}, {Prefix: 1, Depth: 1}}
	records := []Record{listBarelyLarge()["headers"]} // without a key, so in the first half
	for key := range byte(8) {
		records = append(records, Record{Key: []byte{key}})
	}
	data, _ := buildBatchOf(t, records...)
	parts, err := Split(data, halves)
	if err != nil || len(parts) != 2 {
		t.Fatalf("%d parts: %v", len(parts), err)
	}
	for i, part := range parts {
		if h, err := Check(part.Data); err != nil || h.HasLargeRecord() != (i == 0) {
			t.Errorf("part %d has version %d: %v", i, h.Version, err)
		}
	}
}
