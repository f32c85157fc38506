package client

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"sync/atomic"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/codec"
)

// ErrWrongCluster: an address leads to another cluster than the one that first
// responded to this client. The client treats that broker as unreachable.
var ErrWrongCluster = errors.New("the broker belongs to another cluster")

// wrongClusterError is an ErrWrongCluster.
type wrongClusterError struct {
	got, want string
	refused   bool // the request named its cluster, so the broker did nothing
}

func (e *wrongClusterError) Error() string {
	return fmt.Sprintf("%v: %s, not %s", ErrWrongCluster, e.got, e.want)
}

func (e *wrongClusterError) Unwrap() error { return ErrWrongCluster }

// clusterPin keeps a client in one cluster (INV-P11). It sends the first cluster
// id that it sees with every later request, and other clusters refuse those.
type clusterPin struct {
	next   *http.Client
	id     atomic.Pointer[string]
	topics sync.Map // name to uid, of the topics that the client uses
}

// probedCluster is the context key of a cluster id that replaces the pinned one.
type probedCluster struct{}

// Do implements connecthttp.HTTPClient.
func (p *clusterPin) Do(req *http.Request) (*http.Response, error) {
	want := p.id.Load()
	if probed, ok := req.Context().Value(probedCluster{}).(*string); ok {
		want = probed
	}
	named := want != nil
	if named {
		req.Header.Set(codec.ClusterHeader, *want)
	}
	res, err := p.next.Do(req)
	if err != nil {
		return nil, err
	}
	got := res.Header.Get(codec.ClusterHeader)
	if got == "" { // a proxy or a starting broker
		return res, nil
	}
	if !named {
		p.id.CompareAndSwap(nil, &got)
		want = p.id.Load()
	}
	if got != *want {
		return nil, errors.Join(&wrongClusterError{got, *want, named}, res.Body.Close())
	}
	return res, nil
}

// followRestore moves the pin to the cluster of s if that was restored from the
// pinned one. A restore changes the cluster id and keeps the random topic uids.
func (p *clusterPin) followRestore(ctx context.Context, s *server, cluster string) bool {
	ctx = context.WithValue(ctx, probedCluster{}, &cluster)
	for name, uid := range p.topics.Range {
		routes, err := s.produce.GetRoutes(ctx, &malachiv1.GetRoutesRequest{Topic: name.(string)})
		if err == nil && routes.GetTopicUid() == uid {
			p.id.Store(&cluster)
			return true
		}
	}
	return false
}
