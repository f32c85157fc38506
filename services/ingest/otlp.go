package ingest

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/hex"
	"encoding/json/jsontext"
	"fmt"
	"net/http"

	"connectrpc.com/connect/v2"
	collogs "go.opentelemetry.io/proto/otlp/collector/logs/v1"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const (
	protobufType = "application/x-protobuf"
	jsonType     = "application/json"
)

// exportMethod returns the OTLP logs service for gRPC.
func (s *service) exportMethod() connect.Method {
	logs := collogs.File_opentelemetry_proto_collector_logs_v1_logs_service_proto.Services().ByName("LogsService")
	return connect.Method{
		Spec: connect.Spec{
			StreamType: connect.StreamTypeUnary,
			Schema:     logs.Methods().ByName("Export"),
			Procedure:  "/" + string(logs.FullName()) + "/Export",
		},
		Handler: s.serveExport,
	}
}

func (s *service) serveExport(ctx context.Context, _ connect.Spec, stream connect.ServerStream) error {
	topic := ""
	if info, ok := connect.CallInfoForServerContext(ctx); ok {
		topic = info.RequestHeader().Get(rpc.TopicHeader)
	}
	var raw emptypb.Empty // keeps the whole request as unknown fields; see logConverter
	if err := stream.Receive(&raw); err != nil {
		return err
	}
	res, err := s.export(ctx, topic, raw.ProtoReflect().GetUnknown())
	if err != nil {
		return err
	}
	return stream.Send(res)
}

func (s *service) serveLogs(w http.ResponseWriter, r *http.Request, read func() ([]byte, error)) error {
	form := mediaType(r)
	if form != protobufType && form != jsonType {
		return invalid("Content-Type %.100q: want %s or %s", form, protobufType, jsonType)
	}
	body, err := read()
	if err != nil {
		return err
	}
	if form == jsonType {
		if body, err = transcodeJSON(r.Context(), body); err != nil {
			return err
		}
	}
	res, err := s.export(r.Context(), r.Header.Get(rpc.TopicHeader), body)
	if err == nil {
		writeOTLP(w, r, http.StatusOK, res)
	}
	return err
}

// writeOTLP responds in the encoding of the request.
func writeOTLP(w http.ResponseWriter, r *http.Request, status int, m proto.Message) {
	form, marshal := protobufType, proto.Marshal
	if mediaType(r) != protobufType {
		form, marshal = jsonType, protojson.Marshal
	}
	body, _ := marshal(m) // the status alone is correct
	w.Header().Set("Content-Type", form)
	w.WriteHeader(status)
	_, _ = w.Write(body)
}

// export stores the log records of a binary ExportLogsServiceRequest. Those that exceed a limit are
// reported as rejected, and the others are stored.
func (s *service) export(
	ctx context.Context,
	topic string,
	request []byte,
) (*collogs.ExportLogsServiceResponse, error) {
	if topic == "" {
		return nil, invalid("the header %s is missing: set it to the name of a topic", rpc.TopicHeader)
	}
	out := &collogs.ExportLogsServiceResponse{}
	_, err := s.store(ctx, topic, func(emit func(batch.Record) error) error {
		out.PartialSuccess = nil // the request may be read twice
		index := -1
		return convertLogs(request, func(r batch.Record, rejection error) error {
			if index++; rejection == nil {
				return emit(r)
			}
			if out.PartialSuccess == nil {
				out.PartialSuccess = &collogs.ExportLogsPartialSuccess{
					ErrorMessage: fmt.Sprintf("log record %d: %v", index, rejection),
				}
			}
			out.PartialSuccess.RejectedLogRecords++
			return nil
		})
	})
	return out, err
}

// maxDecodeReservation fits into the share of a user's tokens, so that an idle broker accepts every
// request within the limits.
const maxDecodeReservation = 240 << 20

// transcodeJSON converts an OTLP/JSON request to the binary encoding, and overwrites text.
func transcodeJSON(ctx context.Context, text []byte) ([]byte, error) {
	// Two bytes of JSON decode to a message of up to 200.
	objects := bytes.Count(text, []byte("{"))
	if objects > storage.LimitOTLPObjects.Max {
		return nil, storage.LimitOTLPObjects.Exceeded(0)
	}
	// This is too much for the budget of requests, and is held only briefly.
	ticket := admission.From(ctx)
	defer ticket.ReleaseResponse()
	if !ticket.ReserveResponse(min(2*objects*rpc.ValueBytes+2*len(text), maxDecodeReservation)) {
		return nil, fmt.Errorf("no memory to decode the request: %w", storage.ErrOverloaded)
	}
	var req collogs.ExportLogsServiceRequest
	// Formatting replaces invalid UTF-8 and halves of surrogate pairs, which protojson refuses.
	valid, err := jsontext.AppendFormat(
		make([]byte, 0, len(text)),
		bytes.TrimPrefix(text, []byte("\ufeff")),
		lenientJSON...)
	if err == nil {
		err = protojson.UnmarshalOptions{DiscardUnknown: true}.Unmarshal(valid, &req)
	}
	if err != nil {
		return nil, invalid("the body is not OTLP/JSON: %.200s", err.Error())
	}
	for _, resource := range req.GetResourceLogs() {
		for _, scope := range resource.GetScopeLogs() {
			for _, log := range scope.GetLogRecords() {
				log.TraceId, log.SpanId = rereadAsHex(log.GetTraceId(), 16), rereadAsHex(log.GetSpanId(), 8)
			}
		}
	}
	return proto.MarshalOptions{}.MarshalAppend(text[:0], &req) // smaller than the text, which is reserved
}

// rereadAsHex corrects an ID of the given size. OTLP/JSON writes IDs in hexadecimal, which the
// protobuf library has read as base64.
func rereadAsHex(id []byte, size int) []byte {
	if fixed, err := hex.DecodeString(base64.StdEncoding.EncodeToString(id)); err == nil && len(fixed) == size {
		return fixed
	}
	return id
}
