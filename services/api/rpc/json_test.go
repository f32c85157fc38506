package rpc

import (
	"bytes"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// storeJSONPayloads gives json payloads their stored form. It fails for one that cannot be stored.
func storeJSONPayloads(r *v1.Record) (err error) {
	payloads := []*v1.Payload{r.GetKey(), r.GetValue()}
	for _, h := range r.GetHeaders() {
		payloads = append(payloads, h.GetValue())
	}
	for _, p := range payloads {
		if p.GetJson() != nil && err == nil {
			var data []byte
			data, err = Bytes(p)
			p.Form = &v1.Payload_Data{Data: data}
		}
	}
	return err
}

func TestNullValueIsRefusedUnlessTheRecordIsATombstone(t *testing.T) {
	for record, want := range map[string]error{
		`{"key":{"text":"k"},"value":null}`: ErrNullValue, `{"v\u0061lue": null, "tombstone":false}`: ErrNullValue,
		`{"value":null,"tombstone":true}`: nil, `{"value":{"json":null}}`: nil, `{"key":{"text":"k"}}`: nil,
		`{"headers":[{"key":"h","value":null,"null":true}]}`: nil, `{"value":{}}`: nil,
		`{"value":{"text":null}}`: ErrNullValue,
	} {
		write := `{"topic":"t","records":[` + record + `]}`
		for text, request := range map[string]any{
			write: &v1.ProduceRequest{}, write + " ": &v1.ProduceIfRequest{},
			`{"writes":[` + write + `]}`: &v1.TransactRequest{},
		} {
			err := newJSONCodec(nil).UnmarshalRead(t.Context(), strings.NewReader(text), request)
			if !errors.Is(err, want) {
				t.Errorf("%s: got %v, want %v", text, err, want)
			}
		}
	}
}

func FuzzRecordsAreReadAsByProtojson(f *testing.F) {
	for _, record := range []string{
		`{}`, `null`, `[]`, `{"key":null}`, `{"key":{}}`, `{"key":{"text":null}}`, `{"k\u0065y":{"text":"a"}}`,
		`{"key":{"text":"é\n\ud83d\ude00"},"value":{"data":"YQ=="},"tombstone":false}`, `{"key":{"text":"\ud83d"}}`,
		`{"value":{"data":"YQ"}}`, `{"value":{"data":"-_-_"}}`, `{"value":{"data":"YQ\n=="}}`, `{"value":{"data":""}}`,
		`{"value":{"text":"a","data":"YQ=="}}`, `{"value":{"text":"a"},"value":{"text":"b"}}`, `{"value":"x"}`,
		`{"value":{"json":{"b":[1.50,null],"a":"x"}}}`, `{"value":{"json":null}}`, `{"value":{"json":1e400}}`,
		`{"headers":[{"key":"a","value":{"text":""}},{"null":true},{}]}`, `{"headers":[null]}`, `{"headers":{}}`,
		`{"time":"2026-01-31T12:00:00Z"}`, `{"time":"2026-01-31T12:00:00.1234567891Z"}`, `{"time":"0000-01-01T00:00:00Z"}`,
		`{"time":"2026-01-31T1:00:00.1234567891Z"}`, `{"time":"2026-01-31T12:00:00,5+01:00"}`, `{"tombstone":"true"}`,
		`{"time":"2026-01-31T12:00:00.5-08:00"}`, `{"toPartition":-0}`, `{"toPartition":1e1}`, `{"toPartition":2147483648}`,
		`{"toPartition":1}`, `{"to_partition":"1","key":{"text":"a"}}`, `{"key":{"text":"a"},}`, `{"key":{"text":"a"`,
	} {
		f.Add(`{"topic":"t", "records": [ {"value":{"text":"first"}} , ` + record + `]}`)
	}
	f.Fuzz(func(t *testing.T, text string) {
		var got, want v1.ProduceRequest
		gotErr := newJSONCodec(nil).decodeProduce([]byte(text), &got, 1<<20)
		wantErr := protojson.Unmarshal([]byte(text), &want)
		for _, r := range want.GetRecords() {
			if wantErr == nil {
				wantErr = storeJSONPayloads(r)
			}
		}
		// A json payload has its own limits, and protojson accepts some invalid numbers.
		isStricter := strings.Contains(fmt.Sprint(gotErr), "json payload") || !jsontext.Value(text).IsValid()
		if gotErr != nil && (isStricter || errors.Is(gotErr, ErrNullValue)) {
			return
		}
		if (gotErr == nil) != (wantErr == nil) || (gotErr == nil && !proto.Equal(&got, &want)) {
			t.Errorf("%s\ngot %v, %v\nwant %v, %v", text, &got, gotErr, &want, wantErr)
		}
	})
}

func TestUsualRecordsAreReadDirectly(t *testing.T) {
	text := []byte(`{"key": {"data": "YQ=="}, "value": {"json": {"a": 1}}, "time": "2026-01-31T12:00:00.5+02:00",
		"toPartition": 3,
		"headers": [{"key": "a", "value": {"text": "\"b\""}}, {"key": "c", "null": true}], "tombstone": false}`)
	reader := recordReader{input: text, dec: jsontext.NewDecoder(bytes.NewBuffer(text))}
	if r, _, err := reader.readNext(); r == nil || err != nil {
		t.Errorf("got %v and the error %v, want a record", r, err)
	}
}

// newFullRecord returns a record in which every field is set.
func newFullRecord(t testing.TB) *v1.FetchedRecord {
	r := &v1.FetchedRecord{
		Key:   &v1.Payload{Form: &v1.Payload_Data{Data: []byte{0xfb, 0xff}}},
		Value: &v1.Payload{Form: &v1.Payload_Json{Json: parseJSON([]byte(`{"b":[1.5,null,true],"a":"\u2028<"}`))}},
		Headers: []*v1.Header{
			{Key: "a", Value: &v1.Payload{Form: &v1.Payload_Text{Text: "\"\x01\x7fé"}}, Null: true}, {},
		},
		Time: &timestamppb.Timestamp{Seconds: -1, Nanos: 1000}, AppendTime: &timestamppb.Timestamp{Seconds: 1e9},
		Id: "id", ValueBytes: new(int32(0)), Tombstone: true, Partition: new(int32(-1)), Offset: new(int64(1 << 60)),
		KeySchema: &v1.SchemaUse{}, ValueSchema: &v1.SchemaUse{Id: 1}, EraseMarker: true,
	}
	for _, m := range []proto.Message{r, r.GetHeaders()[0]} {
		fields := m.ProtoReflect().Descriptor().Fields()
		for i := range fields.Len() {
			if !m.ProtoReflect().Has(fields.Get(i)) {
				t.Fatalf("%s is new: add it to recordWriter, and set it here", fields.Get(i).FullName())
			}
		}
	}
	return r
}

func FuzzPagesAreWrittenAsByProtojson(f *testing.F) {
	for _, page := range []*v1.FetchResponse{
		{Records: []*v1.FetchedRecord{newFullRecord(f), {}}, Cursor: placeholder, Spans: []*v1.RecordSpan{{Records: 2}}},
		{Records: []*v1.FetchedRecord{{Time: &timestamppb.Timestamp{Nanos: 120e6}, Key: &v1.Payload{}}}},
		{Records: []*v1.FetchedRecord{{Time: &timestamppb.Timestamp{Nanos: -1}}}},
		{Cursor: "no records"},
	} {
		encoded, _ := proto.Marshal(page)
		f.Add(encoded)
	}
	f.Fuzz(func(t *testing.T, encoded []byte) {
		page := &v1.FetchResponse{}
		if proto.Unmarshal(encoded, page) != nil {
			return
		}
		for _, m := range []proto.Message{
			page, &v1.PollResponse{Member: placeholder, Page: page, AliveMs: 1}, &v1.SubscribeResponse{Page: page},
			&v1.ReadLastResponse{Records: page.GetRecords(), Cursor: page.GetCursor()},
		} {
			var out bytes.Buffer
			gotErr := newJSONCodec(nil).MarshalWrite(t.Context(), &out, m)
			want, wantErr := protojson.Marshal(m)
			if (gotErr == nil) != (wantErr == nil) {
				t.Fatalf("%v: got the error %v, want %v", m, gotErr, wantErr)
			}
			if gotErr == nil && canonicalize(t, out.Bytes()) != canonicalize(t, want) {
				t.Fatalf("got  %s\nwant %s", &out, want)
			}
		}
	})
}

func canonicalize(t *testing.T, text jsontext.Value) string {
	text = text.Clone()
	if err := text.Canonicalize(); err != nil {
		t.Fatalf("%s: %v", text, err)
	}
	return string(text)
}

func TestProtojsonWritesThePlaceholderAsExpected(t *testing.T) {
	page := &v1.FetchResponse{Records: []*v1.FetchedRecord{{Id: "a"}, {Id: "b"}}}
	frame, err := protojson.Marshal(withPlaceholder((&v1.PollResponse{Page: page}).ProtoReflect()).Interface())
	if err != nil || !bytes.Contains(frame, []byte(placeholder)) {
		t.Errorf("got %s, %v: all records would be written by protojson", frame, err)
	}
}

func BenchmarkJSONRecords(b *testing.B) {
	text := func(s string) *v1.Payload { return &v1.Payload{Form: &v1.Payload_Text{Text: s}} }
	page, request, now := &v1.FetchResponse{}, &v1.ProduceRequest{Topic: "t"}, timestamppb.New(time.Unix(1e9, 123))
	for i := range 100 {
		key, value := text(fmt.Sprint("user-", i)), text(strings.Repeat(`{"page":"/home","ms":12.5},`, 17))
		page.Records = append(page.Records,
			&v1.FetchedRecord{Key: key, Value: value, Time: now, AppendTime: now, Id: strings.Repeat("i", 40)})
		request.Records = append(request.Records, &v1.Record{Key: key, Value: value})
	}
	body, _ := protojson.Marshal(request)
	var buffer []byte
	for _, c := range []struct {
		name string
		run  func() error
	}{
		{"write/direct", func() (err error) { buffer, err = appendResponse(buffer[:0], page); return err }},
		{"write/protojson", func() (err error) {
			buffer, err = protojson.MarshalOptions{}.MarshalAppend(buffer[:0], page)
			return err
		}},
		{"read/direct", func() error { return newJSONCodec(nil).decodeProduce(body, &v1.ProduceRequest{}, 100) }},
		{"read/protojson", func() error { return protojson.Unmarshal(body, &v1.ProduceRequest{}) }},
	} {
		b.Run(c.name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				if err := c.run(); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
