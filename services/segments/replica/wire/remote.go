// Package wire holds the inter-broker replica protocol: the client for replica.Server, the shared
// message types, the replication stream with its unary fallback, and the paced reads of repairs.
//
// Only Link and Receiver start goroutines. It keeps no durable state.
package wire

import (
	"context"
	"fmt"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/rangelog/reader"
	"github.com/malachilog/malachi/storage/timeindex"
)

const (
	// ReadTimeout bounds one read from another broker.
	ReadTimeout = 5 * time.Second
)

// Open is the coordinator's request to open a replica.
type Open struct {
	Header []byte // the encoded segment header
	Set    []storage.BrokerID
	Quorum int
	Boot   storage.Boot // the primary's boot according to the metadata
	// InReserve selects rangelog.Store.CreateInReserve.
	InReserve bool
}

// Prefix is the part of a replica, from its start, that passes verification.
type Prefix struct {
	// Found is set if a replica with a valid header exists.
	Found bool
	rangelog.Recorded
	// Fault is why verification stopped before the limit.
	Fault string
}

// Remote is a client for the replicas of another broker. A call without a response fails with
// storage.ErrUnavailable.
type Remote struct {
	peers  *rpc.Peers
	broker storage.BrokerID
	client intrav1connect.ReplicaServiceClient
}

// NewRemote returns a client for a broker, or storage.ErrUnavailable if its address is unknown.
func NewRemote(peers *rpc.Peers, b storage.BrokerID) (*Remote, error) {
	c, err := peers.Client(b)
	if err != nil {
		return nil, err
	}
	return &Remote{peers: peers, broker: b, client: intrav1connect.NewReplicaServiceClient(c)}, nil
}

func (r *Remote) wrapError(ctx context.Context, err error) error {
	return rpc.PeerCallError(ctx, r.broker, err)
}

// Open calls replica.Service.Open.
func (r *Remote) Open(ctx context.Context, o Open) error {
	req := &intrav1.OpenReplicaRequest{
		Header: o.Header, Quorum: uint32(o.Quorum), Boot: uint64(o.Boot), InReserve: o.InReserve,
	}
	for _, b := range o.Set {
		req.Set = append(req.Set, uint64(b))
	}
	_, err := r.client.OpenReplica(ctx, req)
	return r.wrapError(ctx, err)
}

// Ask calls replica.Service.Ask.
func (r *Remote) Ask(ctx context.Context, id storage.SegmentID) (serving bool, err error) {
	res, err := r.client.Ask(ctx, &intrav1.AskRequest{Segment: rpc.SegmentKey(id)})
	return res.GetServing(), r.wrapError(ctx, err)
}

// Ping calls replica.Service.Ping.
func (r *Remote) Ping(ctx context.Context, id storage.SegmentID) error {
	_, err := r.client.Ask(ctx, &intrav1.AskRequest{Segment: rpc.SegmentKey(id), Ping: true})
	return r.wrapError(ctx, err)
}

// Drain calls replica.Service.Drain.
func (r *Remote) Drain(ctx context.Context, id storage.SegmentID) error {
	_, err := r.client.Drain(ctx, &intrav1.DrainRequest{Segment: rpc.SegmentKey(id)})
	return r.wrapError(ctx, err)
}

// Fence calls replica.Service.Fence. The result has no header.
func (r *Remote) Fence(ctx context.Context, id storage.SegmentID, header []byte) (rangelog.FenceResponse, error) {
	res, err := r.client.Fence(ctx, &intrav1.FenceRequest{Segment: rpc.SegmentKey(id), Header: header})
	if err != nil {
		return rangelog.FenceResponse{}, r.wrapError(ctx, err)
	}
	return rangelog.FenceResponse{
		End: storage.End(res.GetEnd()), Pos: res.GetBytes(), Digest: storage.Digest(res.GetDigest()),
		LastAppend: storage.Time(res.GetLastAppend()), Controls: res.GetControls(),
	}, nil
}

// Extend calls replica.Service.Extend.
func (r *Remote) Extend(
	ctx context.Context, id storage.SegmentID, holder storage.BrokerID, end storage.End,
) (storage.End, storage.Digest, error) {
	res, err := r.client.Extend(ctx, &intrav1.ExtendRequest{
		Segment: rpc.SegmentKey(id), Holder: uint64(holder), End: uint64(end),
	})
	return storage.End(res.GetEnd()), storage.Digest(res.GetDigest()), r.wrapError(ctx, err)
}

// Seal calls replica.Service.Seal.
func (r *Remote) Seal(ctx context.Context, id storage.SegmentID, end storage.End, digest storage.Digest) error {
	_, err := r.client.Seal(ctx, &intrav1.SealRequest{
		Segment: rpc.SegmentKey(id), End: uint64(end), Digest: uint64(digest),
	})
	return r.wrapError(ctx, err)
}

// SealedAt returns the end of the remote replica if it is sealed and undamaged, and 0 otherwise.
func (r *Remote) SealedAt(ctx context.Context, id storage.SegmentID) (storage.End, error) {
	res, err := r.client.Copy(ctx, &intrav1.CopyRequest{Segment: rpc.SegmentKey(id)})
	if err != nil || res.GetState() != "sealed" || res.GetDamaged() {
		return 0, r.wrapError(ctx, err)
	}
	return storage.End(res.GetEnd()), nil
}

// NoteCommitted calls replica.Server.NoteCommitted.
func (r *Remote) NoteCommitted(ctx context.Context, notes []*intrav1.CommitNote) error {
	_, err := r.client.NoteCommitted(ctx, &intrav1.NoteCommittedRequest{Notes: notes})
	return r.wrapError(ctx, err)
}

// Drop calls replica.Service.Drop.
func (r *Remote) Drop(ctx context.Context, id storage.SegmentID) error {
	_, err := r.client.Drop(ctx, &intrav1.DropRequest{Segment: rpc.SegmentKey(id)})
	return r.wrapError(ctx, err)
}

// Read returns verified batches of the remote replica. For an open segment, end is the committed
// end.
func (r *Remote) Read(
	ctx context.Context, req *intrav1.ReadRequest,
) (batches []reader.Batch, end storage.End, err error) {
	res, err := r.client.Read(ctx, req)
	if err != nil {
		return nil, 0, r.wrapError(ctx, err)
	}
	purpose := "read"
	if req.GetFenced() {
		purpose = "repair"
	}
	r.peers.Count(purpose, r.broker, 0, sumBytes(res.GetBatches()))
	for _, b := range res.GetBatches() {
		h, err := batch.Verify(b) // checked at every hop
		if err != nil {
			return nil, 0, fmt.Errorf("verify batch from broker %s: %w", r.broker, err)
		}
		batches = append(batches, reader.Batch{Header: h, Data: b})
	}
	return batches, storage.End(res.GetEnd()), nil
}

func sumBytes(batches [][]byte) (n int) {
	for _, b := range batches {
		n += len(b)
	}
	return n
}

// OffsetAt calls replica.Service.OffsetAt.
func (r *Remote) OffsetAt(ctx context.Context, id storage.SegmentID, at storage.Time) (storage.Offset, error) {
	res, err := r.client.OffsetAt(ctx, &intrav1.OffsetAtRequest{Segment: rpc.SegmentKey(id), Time: int64(at)})
	return storage.Offset(res.GetOffset()), r.wrapError(ctx, err)
}

// ReadTimes calls replica.Service.ReadTimes.
func (r *Remote) ReadTimes(ctx context.Context, id storage.SegmentID) (timeindex.Marks, error) {
	res, err := r.client.OffsetAt(ctx, &intrav1.OffsetAtRequest{Segment: rpc.SegmentKey(id), WantTimes: true})
	return timeindex.FromProto(res.GetTimes()), r.wrapError(ctx, err)
}

// ReadRaw returns up to n unverified bytes at pos of a sealed replica, and its total size.
func (r *Remote) ReadRaw(
	ctx context.Context, id storage.SegmentID, pos int64, n int,
) (data []byte, total int64, err error) {
	res, err := r.client.ReadRaw(ctx, &intrav1.ReadRawRequest{
		Segment: rpc.SegmentKey(id), Position: pos, MaxBytes: uint32(n),
	})
	r.peers.Count("repair", r.broker, 0, len(res.GetData()))
	return res.GetData(), res.GetTotal(), r.wrapError(ctx, err)
}

// Prefix calls replica.Service.Prefix.
func (r *Remote) Prefix(ctx context.Context, id storage.SegmentID, limit storage.End) (Prefix, error) {
	res, err := r.client.Prefix(ctx, &intrav1.PrefixRequest{Segment: rpc.SegmentKey(id), Limit: uint64(limit)})
	if err != nil {
		return Prefix{}, r.wrapError(ctx, err)
	}
	return Prefix{
		Found: res.GetFound(), Fault: res.GetFault(),
		Recorded: rangelog.Recorded{
			End: storage.End(res.GetEnd()), Bytes: int64(res.GetBytes()), Digest: storage.Digest(res.GetDigest()),
		},
	}, nil
}

// Producers returns the producer table at a segment's sealed end, or nil if the broker does not
// have it in memory.
func (r *Remote) Producers(ctx context.Context, id storage.SegmentID, end storage.End) (*producers.Table, error) {
	res, err := r.client.Producers(ctx, &intrav1.ProducersRequest{Segment: rpc.SegmentKey(id), End: uint64(end)})
	if err != nil || len(res.GetTable()) == 0 {
		return nil, r.wrapError(ctx, err)
	}
	h, err := batch.Verify(res.GetTable())
	if err != nil {
		return nil, err
	}
	table := producers.NewTable()
	if isComplete, err := table.Read(id.Range, &h, res.GetTable()); !isComplete {
		return nil, err
	}
	return table, nil
}

// ClearFailed calls replica.Service.ClearFailed.
func (r *Remote) ClearFailed(ctx context.Context) error {
	_, err := r.client.ClearFailed(ctx, &intrav1.ClearFailedRequest{})
	return r.wrapError(ctx, err)
}

// SeeObject reports whether the broker finds a segment's object in its bucket. If not, replace
// makes it upload its replica again.
func (r *Remote) SeeObject(ctx context.Context, id storage.SegmentID, attempt uint32, replace bool) (bool, error) {
	res, err := r.client.SeeObject(ctx, &intrav1.SeeObjectRequest{
		Segment: rpc.SegmentKey(id), Attempt: attempt, Replace: replace,
	})
	return res.GetSeen(), r.wrapError(ctx, err)
}

// Appended is the position and time at which a batch was stored.
type Appended struct {
	Base       storage.Offset
	End        storage.End
	AppendTime storage.Time
	// Duplicate is set if an earlier attempt stored the batch.
	Duplicate bool
	// OriginalRange is the range of a duplicate's offsets. It can be an ancestor.
	OriginalRange storage.RangeID
}

// ToResponse encodes the outcome of an append for another broker.
func (a Appended) ToResponse(err error) *intrav1.ForwardAnswer {
	answer := &intrav1.ForwardAnswer{
		Error: rpc.PeerError(err), Base: uint64(a.Base), End: uint64(a.End), AppendTime: int64(a.AppendTime),
		Duplicate: a.Duplicate,
	}
	if a.Duplicate {
		answer.OriginalRange = rpc.RangeKey(a.OriginalRange)
	}
	return answer
}
