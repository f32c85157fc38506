package keyforms

import (
	"bytes"
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage/batch"
)

// pageRecords is the page size of a read that needs more than the last record.
const pageRecords = 1000

// record is what a resolver keeps of a stored record.
type record struct {
	ID  string
	Key []byte
	// Headers are only those that name the key's schema.
	Headers    []batch.RecordHeader
	Tombstone  bool
	AppendTime time.Time
}

func toRecord(m *v1.FetchedRecord) record {
	r := record{ID: m.GetId(), Tombstone: m.GetTombstone(), AppendTime: m.GetAppendTime().AsTime()}
	if m.GetKey() != nil {
		r.Key = append([]byte{}, m.GetKey().GetData()...) // an empty key is not nil
	}
	for _, h := range m.GetHeaders() {
		if h.GetKey() == schema.KeyHeader {
			value := bytes.Clone(h.GetValue().GetData())
			r.Headers = append(r.Headers, batch.RecordHeader{Key: []byte(schema.KeyHeader), Value: value})
		}
	}
	return r
}

// isEncoded reports whether the key names a schema, in its prefix or in a header.
func (r record) isEncoded() bool {
	_, isFramed := schema.ParseFrame(r.Key, r.Headers, schema.KeyHeader)
	return isFramed && r.Key != nil
}

func toPayload(key []byte) *v1.Payload { return &v1.Payload{Form: &v1.Payload_Data{Data: key}} }

// newKeysRequest returns a request for records without their values.
func newKeysRequest(filter *v1.Filter, count int32) *v1.ReadLastRequest {
	return &v1.ReadLastRequest{Filter: filter, Count: count, MaxValueBytes: 1, Encoding: v1.Encoding_DATA}
}

// walk visits records, newest first, until visit returns false. It also ends once it has scanned
// past *from, which visit may raise.
func (k *Resolver) walk(
	ctx context.Context, req *v1.ReadLastRequest, from *time.Time, visit func(*v1.FetchedRecord) bool,
) error {
	req.Topic = k.query.Topic
	for {
		page, err := k.source.ReadLast(ctx, req)
		if err != nil {
			return err
		}
		k.addGaps(page.GetGaps())
		if !req.GetDecode() { // otherwise the report is about values
			k.addUndecoded(int(page.GetDecoding().GetFailed()), page.GetDecoding().GetReason())
		}
		for _, m := range slices.Backward(page.GetRecords()) {
			if !visit(m) {
				return nil
			}
		}
		isPast := from != nil && page.GetScannedTo() != nil && page.GetScannedTo().AsTime().Before(*from)
		if !page.GetHasOlder() || isPast {
			return nil
		}
		req.Before = page.GetStartCursor()
	}
}

// addGaps keeps one of each gap, because the lookups of several forms can pass it.
func (k *Resolver) addGaps(gaps []*v1.Gap) {
	for _, g := range gaps {
		if !slices.ContainsFunc(k.Gaps, func(known *v1.Gap) bool { return proto.Equal(known, g) }) {
			k.Gaps = append(k.Gaps, g)
		}
	}
}

// readLast returns the last record that has some bytes as its key.
func (k *Resolver) readLast(ctx context.Context, key []byte) (last record, found bool, _ error) {
	err := k.walk(ctx, newKeysRequest(&v1.Filter{Key: toPayload(key)}, 1), nil, func(m *v1.FetchedRecord) bool {
		last, found = toRecord(m), true
		return false
	})
	return last, found, err
}

// findValue returns the newest wanted record that has some bytes as its key and is no tombstone, or
// nil.
func (k *Resolver) findValue(ctx context.Context, key []byte, isWanted func(*record) bool) (found *record, _ error) {
	req, hasMarker := newKeysRequest(&v1.Filter{Key: toPayload(key)}, 1), false
	visit := func(m *v1.FetchedRecord) bool {
		req.Count = pageRecords // only the first page should end at its first match
		hasMarker = hasMarker || m.GetEraseMarker()
		if r := toRecord(m); bytes.Equal(r.Key, key) && !r.Tombstone && isWanted(&r) {
			found = &r
		}
		return found == nil
	}
	err := k.walk(ctx, req, nil, visit)
	// A lookup of a key ends at its erase marker, but a search for a prefix does not.
	if found == nil && err == nil && hasMarker && k.query.ReadsPastMarkers {
		req = newKeysRequest(&v1.Filter{KeyPrefix: toPayload(key)}, pageRecords)
		err = k.walk(ctx, req, nil, visit)
	}
	return found, err
}
