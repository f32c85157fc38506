package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/cluster/bootstrap/discovery"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// bucketTimeout bounds one attempt to read the bucket before a bootstrap.
const bucketTimeout = 10 * time.Second

// listBucketClusters lists the clusters that use the bucket. It writes nothing.
func (n *Node) listBucketClusters(ctx context.Context) (out []discovery.BucketCluster, err error) {
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()
	bucket, err := OpenBucketReadOnly(ctx, n.deps.Buckets, n.cfg.Bucket)
	if errors.Is(err, objectstore.ErrNoBucket) { // never written to
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, bucket.Close()) }()
	clusters, err := restore.Clusters(ctx, bucket)
	if errors.Is(err, objectstore.ErrNoBucket) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	own := n.cfg.RPC
	for _, c := range clusters {
		brokers, err := manifest.ReadBrokers(ctx, bucket, c)
		switch {
		case err == nil, errors.Is(err, objectstore.ErrNotFound): // a cluster of an older build records none
		case errors.Is(err, storage.ErrCorrupt), errors.Is(err, storage.ErrNewerFormat):
			n.deps.Logger.WarnContext(ctx, "the bucket has an unreadable broker list for a cluster; "+
				"not querying its brokers", "cluster", c.String(), "error", err)
		default:
			return nil, err
		}
		brokers = slices.DeleteFunc(brokers, func(a string) bool { return onLoopback(a) != onLoopback(own) })
		out = append(out, discovery.BucketCluster{Cluster: c, Brokers: brokers})
	}
	return out, nil
}

// onLoopback reports whether an address is a loopback address. The brokers of a cluster are either
// all on loopback or none is, so addresses of the other kind cannot be peers.
func onLoopback(address string) bool {
	host, _, err := net.SplitHostPort(address)
	return err == nil && transport.IsLoopback(host)
}

// OpenBucketReadOnly opens a bucket without creating it. It returns objectstore.ErrNoBucket if
// there is none.
func OpenBucketReadOnly(ctx context.Context, buckets bucketurl.Opener, url string) (*bucketurl.Bucket, error) {
	url, err := bucketurl.ReadOnly(url)
	if err != nil {
		return nil, err
	}
	b, err := buckets.OpenExisting(ctx, url)
	if errors.Is(err, os.ErrNotExist) {
		err = objectstore.ErrNoBucket
	}
	return b, err
}

// warnOfOtherClusters logs the clusters that used the bucket before this bootstrap. One of them may
// hold data that this broker has lost.
func (n *Node) warnOfOtherClusters(others []discovery.BucketCluster) {
	for _, r := range others {
		n.deps.Logger.Warn("the bucket holds another cluster with no reachable broker: "+
			"its topics can be restored into this one", "cluster", r.Cluster.String(),
			"command", fmt.Sprintf("malachi restore --from '%s' --cluster %s --dry-run", n.cfg.Bucket, r.Cluster))
	}
}
