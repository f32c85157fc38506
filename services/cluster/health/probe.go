package health

import (
	"context"
	"errors"
	"net"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
)

// ProbePeer asks a broker for its report, and checks its Raft port if the address is known.
func ProbePeer(
	ctx context.Context, c *connect.Client, dial machine.DialFunc, raftAddress func() (string, bool),
) (Report, error) {
	res, err := intrav1connect.NewHealthServiceClient(c).Probe(ctx, &intrav1.ProbeRequest{})
	if connect.CodeOf(err) == connect.CodeUnimplemented { // it is starting
		return Report{}, nil
	}
	if err != nil {
		return Report{}, err
	}
	// A broker opens replicas only while it can reach their metadata leader.
	if address, known := raftAddress(); known {
		err = probePort(ctx, dial, address)
	}
	return decodeReport(res), err
}

// probePort fails if address accepts no TCP connection. It ignores a DNS
// failure, which does not affect the connections that are already open.
func probePort(ctx context.Context, dial machine.DialFunc, address string) error {
	conn, err := dial(ctx, "tcp", address)
	if _, unresolved := errors.AsType[*net.DNSError](err); unresolved {
		return nil
	}
	if err != nil {
		return err
	}
	return conn.Close()
}

// Probe handles another broker's health probe.
func (m *Monitor) Probe(context.Context, *intrav1.ProbeRequest) (*intrav1.ProbeResponse, error) {
	report := m.Report()
	report.Space = m.deps.Space()
	return encodeReport(report), nil
}

func encodeReport(report Report) *intrav1.ProbeResponse {
	res := &intrav1.ProbeResponse{
		DiskStalled: report.DiskStalled, DiskHung: report.DiskHung, SegmentsBehind: uint32(report.SegmentsBehind),
	}
	for _, peer := range report.Unreachable {
		res.Unreachable = append(res.Unreachable, uint64(peer))
	}
	res.Space = encodeSpace(report.Space)
	res.Relayed = map[uint64]*intrav1.ProbeResponse{}
	for peer, relayed := range report.Relayed {
		res.Relayed[uint64(peer)] = encodeReport(relayed)
	}
	return res
}

func decodeReport(res *intrav1.ProbeResponse) Report {
	report := Report{
		DiskStalled: res.GetDiskStalled(), DiskHung: res.GetDiskHung(), SegmentsBehind: int(res.GetSegmentsBehind()),
	}
	for _, peer := range res.GetUnreachable() {
		report.Unreachable = append(report.Unreachable, storage.BrokerID(peer))
	}
	report.Space = decodeSpace(res.GetSpace())
	report.Relayed = map[storage.BrokerID]Report{}
	for peer, relayed := range res.GetRelayed() {
		report.Relayed[storage.BrokerID(peer)] = decodeReport(relayed)
	}
	return report
}

func encodeSpace(r *space.Report) *intrav1.DiskSpace {
	if r == nil {
		return nil
	}
	out := &intrav1.DiskSpace{FreeBytes: r.Free, ReserveBytes: r.Reserve, PromisedBytes: r.Promised, Full: r.Unwritable}
	for _, topic := range r.Filling {
		out.FillingTopics = append(out.FillingTopics, topic[:])
	}
	for id := range r.Incomplete {
		out.IncompleteSegments = append(out.IncompleteSegments, id.String())
	}
	return out
}

func decodeSpace(p *intrav1.DiskSpace) *space.Report {
	if p == nil {
		return nil
	}
	r := &space.Report{
		Free: p.GetFreeBytes(), Reserve: p.GetReserveBytes(), Promised: p.GetPromisedBytes(), Unwritable: p.GetFull(),
		Incomplete: map[storage.SegmentID]bool{},
	}
	for _, topic := range p.GetFillingTopics() {
		if len(topic) == len(storage.TopicUID{}) {
			r.Filling = append(r.Filling, storage.TopicUID(topic))
		}
	}
	for _, text := range p.GetIncompleteSegments() {
		if id, err := storage.ParseSegmentID(text); err == nil {
			r.Incomplete[id] = true
		}
	}
	return r
}
