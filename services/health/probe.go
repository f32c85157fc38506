package health

import (
	"context"
	"errors"
	"net"

	"connectrpc.com/connect/v2"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/storage"
)

// ProbePeer asks a broker for its report, and checks its Raft port if the address is known.
func ProbePeer(ctx context.Context, c *connect.Client, raftAddress func() (string, bool)) (Report, error) {
	res, err := intrav1connect.NewHealthServiceClient(c).Probe(ctx, &intrav1.ProbeRequest{})
	if connect.CodeOf(err) == connect.CodeUnimplemented { // it is starting, or an older version
		return Report{}, nil
	}
	if err != nil {
		return Report{}, err
	}
	report := Report{DiskStalled: res.GetDiskStalled(), SegmentsBehind: int(res.GetSegmentsBehind())}
	for _, peer := range res.GetUnreachable() {
		report.Unreachable = append(report.Unreachable, storage.BrokerID(peer))
	}
	for _, peer := range res.GetUnreachableFrom() {
		report.UnreachableFrom = append(report.UnreachableFrom, storage.BrokerID(peer))
	}
	// A broker opens replicas only while it can reach their metadata leader.
	if address, known := raftAddress(); known {
		err = probePort(ctx, address)
	}
	return report, err
}

// probePort fails if address accepts no TCP connection. It ignores a DNS
// failure, which does not affect the connections that are already open.
func probePort(ctx context.Context, address string) error {
	conn, err := (&net.Dialer{}).DialContext(ctx, "tcp", address)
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
	res := &intrav1.ProbeResponse{DiskStalled: report.DiskStalled, SegmentsBehind: uint32(report.SegmentsBehind)}
	for _, peer := range report.Unreachable {
		res.Unreachable = append(res.Unreachable, uint64(peer))
	}
	for _, peer := range report.UnreachableFrom {
		res.UnreachableFrom = append(res.UnreachableFrom, uint64(peer))
	}
	return res, nil
}
