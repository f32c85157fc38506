package admin

import (
	"context"
	"strings"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/storage"
)

// recordedSplits records the sources of the splits that it is asked for, and starts none.
type recordedSplits struct {
	Vnodes
	sources []uint32
}

func (r *recordedSplits) Start(_ context.Context, req controlplane.SplitRequest) (controlplane.SplitStatus, error) {
	r.sources = append(r.sources, *req.Source)
	return controlplane.SplitStatus{}, storage.ErrUnavailable
}

func TestSplitWithoutVnodeIsRefused(t *testing.T) {
	splits := &recordedSplits{}
	s := &Service{deps: Deps{Vnodes: splits}}
	_, err := s.SplitVnode(t.Context(), &v1.SplitVnodeRequest{Nonce: "a"})
	if len(splits.sources) > 0 || !strings.Contains(err.Error(), "vnode is not set") {
		t.Fatalf("splits of %v: %v", splits.sources, err)
	}
	_, err = s.SplitVnode(t.Context(), &v1.SplitVnodeRequest{Vnode: new(int32(0)), Nonce: "a"})
	if len(splits.sources) != 1 {
		t.Fatalf("vnode 0 was refused: %v", err)
	}
}
