package replica

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

// maxPage limits the bytes of one Read between brokers, unless a single batch is larger.
var maxPage = sizes.Get("replica.page-bytes", 4<<20)

// Server handles requests from other brokers. It implements intrav1connect.ReplicaServiceHandler.
type Server struct {
	s         *Service
	seeObject SeeObject
	receiver  wire.Receiver
	forwards  wire.Sequencer
	waits     waits
}

// SeeObject reports whether this broker can find the object of a segment in its bucket.
type SeeObject func(ctx context.Context, id storage.SegmentID, attempt uint32, replace bool) (bool, error)

// NewServer returns the server of a service.
func NewServer(s *Service, see SeeObject) *Server {
	return &Server{s: s, seeObject: see, receiver: wire.Receiver{Queue: s.queueAppends, MaxBytes: s.cfg.MaxReceived}}
}

// Stream returns the follower's end of the replication stream.
func (v *Server) Stream() rpc.Upgrade {
	serve := func(conn net.Conn) { v.receiver.Serve(v.s.work.Context(), conn) }
	return rpc.Upgrade{Protocol: wire.StreamProtocol, Serve: serve}
}

// EndsStream returns the primary's end of the stream of committed ends.
func (v *Server) EndsStream() rpc.Upgrade {
	serve := func(conn net.Conn) { wire.PushEnds(v.s.work.Context(), conn, v.s) }
	return rpc.Upgrade{Protocol: wire.EndsProtocol, Serve: serve}
}

// Ship appends batches from a primary. It queues those of all segments in order, and then waits for
// the fsync.
func (v *Server) Ship(ctx context.Context, req *intrav1.ShipRequest) (*intrav1.ShipResponse, error) {
	return v.receiver.Ship(ctx, req)
}

// queueAppends is wire.Receiver.Queue.
func (s *Service) queueAppends(req *intrav1.ShipRequest, durable *sync.WaitGroup) *intrav1.ShipResponse {
	responses := make([]intrav1.SegmentAnswer, len(req.GetAppends()))
	out := &intrav1.ShipResponse{Answers: make([]*intrav1.SegmentAnswer, len(responses))}
	var mu sync.Mutex // guards responses
	done := func(err error) {
		defer durable.Done()
		if err != nil { // the storage has failed, for all segments
			mu.Lock()
			defer mu.Unlock()
			for i := range responses {
				wire.Refuse(&responses[i], err, 0)
			}
		}
	}
	for i, a := range req.GetAppends() {
		end, err := s.appendAsFollower(a, durable, done)
		mu.Lock()
		out.Answers[i] = &responses[i]
		if err != nil {
			wire.Refuse(&responses[i], err, end)
		} else if responses[i].Refusal == intrav1.Refusal_REFUSAL_UNSPECIFIED {
			responses[i].End = uint64(end)
		}
		mu.Unlock()
	}
	s.deps.Store.Flush()
	return out
}

// appendAsFollower queues the batches of one segment, adds them to durable, and returns the end to
// report. done receives the result of each.
func (s *Service) appendAsFollower(
	a *intrav1.SegmentAppend, durable *sync.WaitGroup, done func(error),
) (end storage.End, _ error) {
	id, err := rpc.ParseSegmentKey(a.GetSegment())
	if err != nil {
		return 0, err
	}
	if len(a.GetBatches()) == 0 {
		return 0, s.checkFollowing(id)
	}
	held, _ := s.deps.Store.Info(id) // Queue reports the error
	if isOtherSegment(held, storage.Time(a.GetCreateTime())) {
		return 0, fmt.Errorf("the local replica of %s belongs to another segment: %w", id, storage.ErrFenced)
	}
	for _, b := range a.GetBatches() {
		h, err := batch.ParseHeader(b)
		// A primary never stamps a time before its segment's creation. Such a batch belongs to a
		// segment that the cluster has lost, and whose ID it has used again (INV-N1).
		if err == nil && h.AppendTime < held.Created {
			return 0, fmt.Errorf("the batch is older than segment %s: %w", id, storage.ErrFenced)
		}
		if err == nil {
			durable.Add(1)
			if err = s.deps.Store.Queue(id, &h, b, done); err != nil {
				durable.Done()
			}
		}
		if err != nil {
			return s.endForRejection(id, err), err
		}
		end = h.End()
		s.followed.add(held, id, &h, b, s.cfg.MaxFollowed)
	}
	return end, nil
}

// checkFollowing returns nil if the replica would accept an append now.
func (s *Service) checkFollowing(id storage.SegmentID) error {
	if err := s.deps.Store.Failed(); err != nil {
		return err
	}
	switch info, err := s.deps.Store.Info(id); {
	case err != nil:
		return err
	case info.Damaged != nil:
		return storage.ErrDamaged
	case info.State == "fenced":
		return storage.ErrFenced
	case info.State == "sealed":
		return storage.ErrSealed
	}
	return nil
}

// endForRejection returns the end to report with a rejection. A fenced or sealed replica never
// reports one. It also starts the rejoin of a restarted replica.
func (s *Service) endForRejection(id storage.SegmentID, err error) storage.End {
	if errors.Is(err, storage.ErrStaleBoot) {
		s.startRejoin(id)
	}
	info, ierr := s.deps.Store.Info(id)
	if ierr != nil || info.State != "open" {
		return 0
	}
	return info.End
}

// Forward appends batches that another broker received from clients. It responds when all have an
// outcome or the deadline is near.
func (v *Server) Forward(ctx context.Context, req *intrav1.ForwardRequest) (*intrav1.ForwardResponse, error) {
	if at, ok := ctx.Deadline(); ok { // respond early, so that one stuck batch does not hide the other results
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, at.Add(-wire.ReorderWait))
		defer cancel()
	}
	n := len(req.GetBatches())
	type outcome struct {
		i   int
		a   wire.Appended
		err error
	}
	outcomes := make(chan outcome, n)
	leave := v.forwards.Enter(ctx, storage.BrokerID(req.GetFrom()), storage.Boot(req.GetBoot()), req.GetNumber())
	submit := v.s.Append
	if n > 1 { // they share an fsync
		submit = v.s.Queue
	}
	for i, f := range req.GetBatches() {
		id, err := rpc.ParseSegmentKey(f.GetSegment())
		if err == nil {
			_, err = batch.Verify(f.GetBatch()) // checked at every hop
		}
		if err == nil {
			err = submit(id, f.GetBatch(), func(a wire.Appended, err error) { outcomes <- outcome{i, a, err} })
		}
		if err != nil {
			outcomes <- outcome{i: i, err: err}
		}
	}
	if n > 1 {
		v.s.Flush()
	}
	leave()
	out := &intrav1.ForwardResponse{Answers: make([]*intrav1.ForwardAnswer, n)}
	for range n {
		select {
		case o := <-outcomes:
			out.Answers[o.i] = o.a.ToResponse(o.err)
		case <-ctx.Done():
			unknown := rpc.PeerError(fmt.Errorf("timed out waiting for a quorum of replicas: %w",
				storage.ErrOutcomeUnknown))
			for i, a := range out.Answers {
				if a == nil {
					out.Answers[i] = &intrav1.ForwardAnswer{Error: unknown}
				}
			}
			return out, nil
		}
	}
	return out, nil
}

// OpenReplica opens a replica. See Service.Open.
func (v *Server) OpenReplica(
	ctx context.Context, req *intrav1.OpenReplicaRequest,
) (*intrav1.OpenReplicaResponse, error) {
	o := wire.Open{
		Header: req.GetHeader(), Quorum: int(req.GetQuorum()), Boot: storage.Boot(req.GetBoot()),
		InReserve: req.GetInReserve(),
	}
	for _, b := range req.GetSet() {
		o.Set = append(o.Set, storage.BrokerID(b))
	}
	if err := v.s.Open(ctx, o); err != nil {
		return nil, err
	}
	return &intrav1.OpenReplicaResponse{}, nil
}

// withSegmentID parses the segment id of a request and calls the handler.
func withSegmentID[R any](
	req interface{ GetSegment() *intrav1.SegmentKey }, respond func(id storage.SegmentID) (*R, error),
) (*R, error) {
	id, err := rpc.ParseSegmentKey(req.GetSegment())
	if err != nil {
		return nil, err
	}
	res, err := respond(id)
	if err != nil {
		return nil, err
	}
	return res, nil
}

// Ask calls Service.Ask.
func (v *Server) Ask(ctx context.Context, req *intrav1.AskRequest) (*intrav1.AskResponse, error) {
	return withSegmentID(req, func(id storage.SegmentID) (*intrav1.AskResponse, error) {
		if req.GetPing() {
			return &intrav1.AskResponse{Boot: uint64(v.s.cfg.Boot)}, nil
		}
		serving, err := v.s.Ask(ctx, id)
		return &intrav1.AskResponse{Serving: serving, Boot: uint64(v.s.cfg.Boot)}, err
	})
}

// Drain calls Service.Drain.
func (v *Server) Drain(ctx context.Context, req *intrav1.DrainRequest) (*intrav1.DrainResponse, error) {
	return withSegmentID(req, func(id storage.SegmentID) (*intrav1.DrainResponse, error) {
		return &intrav1.DrainResponse{}, v.s.Drain(ctx, id)
	})
}

// Fence calls Service.Fence.
func (v *Server) Fence(ctx context.Context, req *intrav1.FenceRequest) (*intrav1.FenceResponse, error) {
	return withSegmentID(req, func(id storage.SegmentID) (*intrav1.FenceResponse, error) {
		fenced, err := v.s.Fence(ctx, id, req.GetHeader())
		return &intrav1.FenceResponse{
			End: uint64(fenced.End), Bytes: fenced.Pos, Digest: uint64(fenced.Digest),
			LastAppend: int64(fenced.LastAppend), Controls: fenced.Controls,
		}, err
	})
}

// Extend calls Service.Extend.
func (v *Server) Extend(ctx context.Context, req *intrav1.ExtendRequest) (*intrav1.ExtendResponse, error) {
	return withSegmentID(req, func(id storage.SegmentID) (*intrav1.ExtendResponse, error) {
		end, digest, err := v.s.Extend(ctx, id, storage.BrokerID(req.GetHolder()), storage.End(req.GetEnd()))
		return &intrav1.ExtendResponse{End: uint64(end), Digest: uint64(digest)}, err
	})
}

// Seal calls Service.Seal.
func (v *Server) Seal(ctx context.Context, req *intrav1.SealRequest) (*intrav1.SealResponse, error) {
	return withSegmentID(req, func(id storage.SegmentID) (*intrav1.SealResponse, error) {
		return &intrav1.SealResponse{}, v.s.Seal(ctx, id, storage.End(req.GetEnd()), storage.Digest(req.GetDigest()))
	})
}

// Drop calls Service.Drop.
func (v *Server) Drop(ctx context.Context, req *intrav1.DropRequest) (*intrav1.DropResponse, error) {
	return withSegmentID(req, func(id storage.SegmentID) (*intrav1.DropResponse, error) {
		return &intrav1.DropResponse{}, v.s.Drop(ctx, id)
	})
}

// Read returns batches from the local replica.
func (v *Server) Read(ctx context.Context, req *intrav1.ReadRequest) (*intrav1.ReadResponse, error) {
	id, err := rpc.ParseSegmentKey(req.GetSegment())
	if err != nil {
		return nil, err
	}
	maxBytes, limit := int(min(req.GetMaxBytes(), uint32(maxPage))), storage.End(req.GetLimit())
	var (
		end     storage.End
		batches []reader.Batch
	)
	if req.GetOpen() {
		batches, end, err = v.s.ReadCommitted(id, storage.Offset(req.GetFrom()), limit, maxBytes, nil)
	} else {
		batches, err = v.s.deps.Store.Read(id, storage.Offset(req.GetFrom()), limit, maxBytes, nil)
	}
	if err == nil && len(batches) == 0 && req.GetFenced() { // during a seal, wait for journaled data to reach the file
		batches, err = v.s.readWritten(ctx, id, storage.Offset(req.GetFrom()), limit, maxBytes)
	}
	if err != nil {
		return nil, err
	}
	out := &intrav1.ReadResponse{Batches: make([][]byte, 0, len(batches)), End: uint64(end)}
	for _, b := range batches {
		out.Batches = append(out.Batches, b.Data)
	}
	return out, nil
}

// OffsetAt calls Service.OffsetAt or Service.ReadTimes.
func (v *Server) OffsetAt(_ context.Context, req *intrav1.OffsetAtRequest) (*intrav1.OffsetAtResponse, error) {
	return withSegmentID(req, func(id storage.SegmentID) (*intrav1.OffsetAtResponse, error) {
		if req.GetWantTimes() {
			marks, err := v.s.ReadTimes(id)
			return &intrav1.OffsetAtResponse{Times: marks.ToProto()}, err
		}
		at, err := v.s.OffsetAt(id, storage.Time(req.GetTime()))
		return &intrav1.OffsetAtResponse{Offset: uint64(at)}, err
	})
}

// Copy returns the state of the local replica.
func (v *Server) Copy(_ context.Context, req *intrav1.CopyRequest) (*intrav1.CopyResponse, error) {
	return withSegmentID(req, func(id storage.SegmentID) (*intrav1.CopyResponse, error) {
		info, err := v.s.deps.Store.Info(id)
		if errors.Is(err, storage.ErrUnknownSegment) {
			return &intrav1.CopyResponse{Boot: uint64(v.s.cfg.Boot)}, nil
		}
		return &intrav1.CopyResponse{
			State:   info.State,
			End:     uint64(info.End),
			Bytes:   info.Bytes,
			Damaged: info.Damaged != nil,
			Boot:    uint64(v.s.cfg.Boot),
		}, err
	})
}

// ReadRaw returns unverified bytes of a sealed replica.
func (v *Server) ReadRaw(_ context.Context, req *intrav1.ReadRawRequest) (*intrav1.ReadRawResponse, error) {
	return withSegmentID(req, func(id storage.SegmentID) (*intrav1.ReadRawResponse, error) {
		data, total, err := v.s.deps.Store.ReadRaw(id, req.GetPosition(),
			int(min(req.GetMaxBytes(), storage.MaxBatchBytes)))
		return &intrav1.ReadRawResponse{Data: data, Total: total}, err
	})
}

// Prefix calls Service.Prefix.
func (v *Server) Prefix(ctx context.Context, req *intrav1.PrefixRequest) (*intrav1.PrefixResponse, error) {
	return withSegmentID(req, func(id storage.SegmentID) (*intrav1.PrefixResponse, error) {
		p, err := v.s.Prefix(ctx, id, storage.End(req.GetLimit()))
		return &intrav1.PrefixResponse{
			Found: p.Found, End: uint64(p.End), Bytes: uint64(p.Bytes), Digest: uint64(p.Digest), Fault: p.Fault,
		}, err
	})
}

// Producers returns the cached producer table of a sealed segment.
func (v *Server) Producers(_ context.Context, req *intrav1.ProducersRequest) (*intrav1.ProducersResponse, error) {
	return withSegmentID(req, func(id storage.SegmentID) (res *intrav1.ProducersResponse, err error) {
		res = &intrav1.ProducersResponse{}
		if table := v.s.history.FindCached(id, storage.End(req.GetEnd())); table != nil {
			res.Table, err = table.Encode(storage.Slice{})
		}
		return res, err
	})
}

// SeeObject reports whether this broker can find an object in its bucket.
func (v *Server) SeeObject(ctx context.Context, req *intrav1.SeeObjectRequest) (*intrav1.SeeObjectResponse, error) {
	return withSegmentID(req, func(id storage.SegmentID) (*intrav1.SeeObjectResponse, error) {
		seen, err := v.seeObject(ctx, id, req.GetAttempt(), req.GetReplace())
		return &intrav1.SeeObjectResponse{Seen: seen}, err
	})
}

// ClearFailed calls Service.ClearFailed.
func (v *Server) ClearFailed(ctx context.Context, _ *intrav1.ClearFailedRequest) (*intrav1.ClearFailedResponse, error) {
	if err := v.s.ClearFailed(ctx); err != nil {
		return nil, err
	}
	return &intrav1.ClearFailedResponse{}, nil
}
