package produce

import (
	"context"
	"errors"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// protoRecords implements Records.
type protoRecords []*v1.Record

func (r protoRecords) Len() int { return len(r) }

func (r protoRecords) At(i int, now storage.Time) (batch.Record, error) {
	return rpc.RecordFrom(r[i], now)
}

// listNamed returns the value of Request.named.
func listNamed(records []*v1.Record) []*v1.Record {
	if slices.ContainsFunc(records, func(r *v1.Record) bool { return r != nil && r.ToPartition != nil }) {
		return records
	}
	return nil
}

// Produce appends records or batches to a topic. The proto file documents the contract.
func (s *Service) Produce(ctx context.Context, req *v1.ProduceRequest) (*v1.ProduceResponse, error) {
	results, err := s.Append(ctx, admission.From(ctx), req.GetTopic(), Request{
		Batches: req.GetBatches(), Records: protoRecords(req.GetRecords()), Producer: req.GetProducer(),
		Sequence: req.GetSequence(), AllowPartial: req.GetAllowPartial(), named: listNamed(req.GetRecords()),
		after: req.AfterSequence, broker: storage.BrokerID(req.GetBroker()), direct: req.GetDirect(),
	})
	if results == nil {
		return nil, err
	}
	out := &v1.ProduceResponse{Results: make([]*v1.ProduceResult, len(results))}
	for i := range results {
		out.Results[i] = s.resultToProto(&results[i])
	}
	if req.AfterSequence != nil {
		out.Results[0].Broker, out.Results[0].Overlaps = uint64(s.deps.Self), results[0].overlaps
	}
	if partial, ok := errors.AsType[*rpc.Error](err); ok {
		partial.Results = out
		return nil, partial
	}
	return out, err
}

func (s *Service) resultToProto(r *Result) *v1.ProduceResult {
	out := &v1.ProduceResult{
		RecordCount: int32(r.Records), Index: int32(r.Index), RecordIndexes: r.Indexes, Ranges: int32(r.Ranges),
		NextSequence: r.NextSequence, Warning: r.Warning,
	}
	if r.Err == nil {
		out.AppendTime, out.Duplicate = rpc.Timestamp(r.AppendTime), r.Duplicate
		if s.deps.API != nil && r.Primary != 0 && r.Primary != s.deps.Self {
			out.Server = s.deps.API(r.Primary) // clients use it to save a hop
		}
		return out
	}
	out.Error = errorToProto(r)
	for i := range r.Parts { // so that the client does not resend stored records
		p := &r.Parts[i]
		part := &v1.ProducePart{RecordIndexes: p.Indexes}
		if p.Err != nil {
			part.Error = errorToProto(p)
		} else {
			part.AppendTime = rpc.Timestamp(p.AppendTime)
		}
		out.Parts = append(out.Parts, part)
	}
	return out
}

func errorToProto(r *Result) *v1.ProduceError {
	code, text, detail, _ := rpc.Describe(r.Err)
	detail.OutcomeUnknown = detail.GetOutcomeUnknown() || r.MaybeStored
	return &v1.ProduceError{Code: code.String(), Message: text, Detail: detail}
}

// GetRoutes lists the slices of the active ranges.
func (s *Service) GetRoutes(ctx context.Context, req *v1.GetRoutesRequest) (*v1.GetRoutesResponse, error) {
	t, err := s.findTopic(ctx, req.GetTopic())
	if err != nil {
		return nil, err
	}
	out := &v1.GetRoutesResponse{
		TopicUid: t.UID.String(), MetaVersion: t.MetaVersion, KafkaPartitions: int32(t.Partitions.Count),
		Level: uint32(s.deps.Cluster.CachedState().Level),
	}
	limit, err := s.FindRecordLimit(ctx, t.Name, req.GetConfirmLimit())
	if err != nil {
		return nil, err
	}
	out.RecordMaxBytes = int32(limit)
	if s.deps.Servers != nil {
		out.Servers = s.deps.Servers()
	}
	zone := admission.From(ctx).Zone()
	if zone == "" && t.Partitions.Count > 0 && t.Partitions.Partitioner != partition.XXHash {
		// The batch for each slice would be divided among all partitions again.
		out.Routes = []*v1.Route{{Slice: &v1.KeySlice{}}}
		return out, nil
	}
	for _, r := range t.Owners() {
		route := &v1.Route{Slice: &v1.KeySlice{Prefix: r.Slice.Prefix, Depth: uint32(r.Slice.Depth)}}
		route.Preferred = s.isPreferred(r, zone)
		if zone != "" && r.Open != nil {
			route.Server = s.deps.API(r.Open.Primary())
		}
		out.Routes = append(out.Routes, route)
	}
	return out, nil
}
