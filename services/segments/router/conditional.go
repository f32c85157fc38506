package router

import (
	"context"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/segments/replica/wire"
)

// AppendIf calls conditional.Service.Append on the segment's primary.
func (r *Router) AppendIf(
	ctx context.Context, seg *metadata.Segment, req *intrav1.AppendIfRequest,
) (res *intrav1.AppendIfResponse, err error) {
	if seg.Primary() == r.cfg.Self {
		res, err = r.deps.AppendIf(ctx, req)
	} else {
		res, err = (&forwarder{router: r, to: seg.Primary()}).sendConditional(ctx, req)
	}
	r.reportPrimaryFailure(seg.ID, err)
	return res, err
}

func (f *forwarder) sendConditional(
	ctx context.Context, req *intrav1.AppendIfRequest,
) (res *intrav1.AppendIfResponse, err error) {
	ctx, cancel := context.WithTimeout(ctx, f.router.cfg.ProduceDeadline+wire.ReorderWait)
	defer cancel()
	client, err := f.router.deps.Peers.Client(f.to)
	if err == nil {
		err = f.probeIfImpaired(ctx, client)
	}
	if err == nil {
		res, err = intrav1connect.NewConditionalPeerServiceClient(client).AppendIf(ctx, req)
	}
	if err != nil {
		return nil, f.classifySendError(ctx, err)
	}
	f.router.deps.Peers.Count("forward", f.to, len(req.GetBatch()), 0)
	return res, rpc.FromPeer(f.to, res.GetError())
}
