package ingest

import (
	"context"
	"fmt"
	"net/http"

	"connectrpc.com/connect/v2"
	collogs "go.opentelemetry.io/proto/otlp/collector/logs/v1"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/malachilog/malachi/services/api/rpc"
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
	res, err := s.export(ctx, topic, logRequest{message: raw.ProtoReflect().GetUnknown()})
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
	request := logRequest{message: body}
	if form == jsonType {
		decoded, err := decodeCharset(r, body)
		if err != nil {
			return err
		}
		if request, err = transcodeJSON(r.Context(), decoded.Text); err != nil {
			return err
		}
		request.checkCharset = decoded.CheckTranscoded
	}
	res, err := s.export(r.Context(), r.Header.Get(rpc.TopicHeader), request)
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

// export stores the log records of a request. Those that are invalid or exceed a limit are
// reported as rejected, and the others are stored.
func (s *service) export(
	ctx context.Context,
	topic string,
	request logRequest,
) (*collogs.ExportLogsServiceResponse, error) {
	if topic == "" {
		return nil, invalid("the header %s is missing: set it to the name of a topic", rpc.TopicHeader)
	}
	limit, err := s.findLimit(ctx, topic)
	if err != nil {
		return nil, err
	}
	var rejected rejections
	_, err = s.store(ctx, topic, func(emit func(batch.Record) error) error {
		rejected = rejections{} // the request may be read twice
		index := -1
		return convertLogs(request.message, limit, func(r batch.Record, rejection error) error {
			if index++; index < len(request.undecodable) && request.undecodable[index] {
				rejection = request.firstError
			}
			if rejection == nil && request.checkCharset != nil {
				rejection = request.checkCharset(r.Value)
			}
			if rejection == nil {
				return emit(r)
			}
			rejected.add(rejection, func() string { return fmt.Sprintf("log record %d: %v", index, rejection) })
			return nil
		})
	})
	out := &collogs.ExportLogsServiceResponse{}
	if err == nil && rejected.count() > 0 {
		s.reporter.rejected(ctx, topic, rejected)
		out.PartialSuccess = &collogs.ExportLogsPartialSuccess{
			RejectedLogRecords: int64(rejected.count()), ErrorMessage: rejected.first,
		}
	}
	return out, err
}
