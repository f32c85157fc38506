package admin

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane"
)

// Vnodes lists and splits the metadata shards. See controlplane.Splitter for the contracts.
type Vnodes interface {
	List(context.Context) ([]controlplane.SplitStatus, error)
	Start(context.Context, controlplane.SplitRequest) (controlplane.SplitStatus, error)
	Cancel(ctx context.Context, target uint32) error
}

// ListVnodes lists the vnodes by ID.
func (s *Service) ListVnodes(ctx context.Context, req *v1.ListVnodesRequest) (*v1.ListVnodesResponse, error) {
	all, err := s.deps.Vnodes.List(ctx)
	if err != nil {
		return nil, fmt.Errorf("list vnodes: %w", err)
	}
	out := &v1.ListVnodesResponse{}
	key := func(v controlplane.SplitStatus) string { return fmt.Sprintf("%010d", v.ID) }
	all, out.NextPageToken, err = selectPage(req.GetPage(), "v:", all, key, strings.Compare)
	for _, v := range all {
		out.Vnodes = append(out.Vnodes, vnodeToProto(v))
	}
	return out, err
}

// SplitVnode starts a split of the given vnode.
func (s *Service) SplitVnode(ctx context.Context, req *v1.SplitVnodeRequest) (*v1.SplitVnodeResponse, error) {
	if req.Vnode == nil { // 0 is a valid ID, and a split cannot be undone
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "vnode is not set: want an ID from `malachi vnode list`")
	}
	source, err := parseVnodeID(req.GetVnode())
	if err != nil {
		return nil, err
	}
	token, err := parseToken(req.GetToken())
	if err != nil {
		return nil, err
	}
	added, err := s.startSplit(
		ctx,
		controlplane.SplitRequest{Source: &source, Token: token, Nonce: nonceOf(req.GetNonce())},
	)
	if err != nil {
		return nil, err
	}
	return &v1.SplitVnodeResponse{Vnode: added}, nil
}

// AddVnode starts a split of the vnode with the most topics.
func (s *Service) AddVnode(ctx context.Context, req *v1.AddVnodeRequest) (*v1.AddVnodeResponse, error) {
	added, err := s.startSplit(ctx, controlplane.SplitRequest{Nonce: nonceOf(req.GetNonce())})
	if err != nil {
		return nil, err
	}
	return &v1.AddVnodeResponse{Vnode: added}, nil
}

func (s *Service) startSplit(ctx context.Context, req controlplane.SplitRequest) (*v1.Vnode, error) {
	if req.Nonce.IsZero() {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"nonce is empty: set it to a unique string, so that a retry does not split twice")
	}
	added, err := s.deps.Vnodes.Start(ctx, req)
	if err != nil {
		return nil, err
	}
	return vnodeToProto(added), nil
}

// CancelVnodeSplit removes a new vnode that is still preparing.
func (s *Service) CancelVnodeSplit(
	ctx context.Context, req *v1.CancelVnodeSplitRequest,
) (*v1.CancelVnodeSplitResponse, error) {
	target, err := parseVnodeID(req.GetVnode())
	if err == nil {
		err = s.deps.Vnodes.Cancel(ctx, target)
	}
	if err != nil {
		return nil, err
	}
	return &v1.CancelVnodeSplitResponse{}, nil
}

func parseVnodeID(id int32) (uint32, error) {
	if id < 0 {
		return 0, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "vnode %d: want an ID from `malachi vnode list`", id)
	}
	return uint32(id), nil
}

// parseToken returns nil for an empty text.
func parseToken(text string) (*uint64, error) {
	if text == "" {
		return nil, nil
	}
	digits, negative := strings.CutPrefix(text, "-")
	digits, hex := strings.CutPrefix(strings.ToLower(digits), "0x")
	base := 10
	if hex {
		base = 16
	}
	token, err := strconv.ParseUint(digits, base, 64)
	switch {
	case errors.Is(err, strconv.ErrSyntax):
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"token %.40q: want a decimal number, or a hexadecimal one such as 0x3fffffffffffffff", text)
	case err != nil || negative:
		return nil, rpc.Fail(v1.Reason_TOKEN_OUT_OF_RANGE, nil,
			"token %.40q is outside the 64-bit hash ring: choose one in the arc that `malachi vnode list` shows", text)
	}
	return &token, nil
}

func vnodeToProto(v controlplane.SplitStatus) *v1.Vnode {
	out := &v1.Vnode{
		Id:        int32(v.ID),
		State:     v1.Vnode_ACTIVE,
		FirstHash: fmt.Sprintf("%#016x", v.Arc().First),
		Token:     fmt.Sprintf("%#016x", v.Arc().Last),
		Topics:    int32(v.Topics),
		Waits:     v.Waits,
	}
	if v.IsPreparing() {
		out.State = v1.Vnode_PREPARING
	} else if v.IsSplitTarget() {
		out.State = v1.Vnode_MOVING
	}
	if v.Leader != 0 {
		out.Leader = v.Leader.String()
	}
	if v.Split != nil {
		out.Source = new(int32(v.Split.Source))
	}
	return out
}
