package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/bootstrap/discovery"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/services/transport"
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
	bucket, err := OpenBucketReadOnly(ctx, n.cfg.Bucket)
	if errors.Is(err, objectstore.ErrNoBucket) { // nobody has written to it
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
			n.deps.Logger.WarnContext(ctx, "the bucket does not say who the brokers of a cluster are: they are not asked", "cluster", c.String(), "error", err)
		default:
			return nil, err
		}
		brokers = slices.DeleteFunc(brokers, func(a string) bool { return onLoopback(a) != onLoopback(own) })
		out = append(out, discovery.BucketCluster{Cluster: c, Brokers: brokers})
	}
	return out, nil
}

// onLoopback reports whether an address means this machine alone. Brokers of one cluster all have such addresses, or none has: on another machine they mean another broker.
func onLoopback(address string) bool {
	host, _, err := net.SplitHostPort(address)
	return err == nil && transport.IsLoopback(host)
}

// OpenBucketReadOnly opens a bucket without creating it: objectstore.ErrNoBucket.
func OpenBucketReadOnly(ctx context.Context, url string) (*bucketurl.Bucket, error) {
	url, err := bucketurl.ReadOnly(url)
	if err != nil {
		return nil, err
	}
	b, err := bucketurl.OpenExisting(ctx, url)
	if errors.Is(err, os.ErrNotExist) {
		err = objectstore.ErrNoBucket
	}
	return b, err
}

// warnOfOtherClusters names the clusters that the bucket holds beside the one that was founded: one of them may be what this broker has lost.
func (n *Node) warnOfOtherClusters(others []discovery.BucketCluster) {
	for _, r := range others {
		n.deps.Logger.Warn("the bucket holds another cluster, of which no broker is found: its topics can be restored into this one", "cluster", r.Cluster.String(),
			"command", fmt.Sprintf("malachi restore --from '%s' --cluster %s --plan", n.cfg.Bucket, r.Cluster))
	}
}
