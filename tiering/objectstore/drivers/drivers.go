// Package drivers opens buckets in every cloud. It links all cloud SDKs, which are large, so only
// the main package of a program imports it, and passes its opener down.
package drivers

import (
	"context"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/azurestore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
	"github.com/malachilog/malachi/tiering/objectstore/gcsstore"
	"github.com/malachilog/malachi/tiering/objectstore/miniostore"
	"github.com/malachilog/malachi/tiering/objectstore/s3store"
)

// NewOpener returns an opener for every kind of URL.
func NewOpener() bucketurl.Opener { return bucketurl.Opener{Cloud: openCloud} }

func openCloud(ctx context.Context, t bucketurl.Target) (objectstore.Bucket, error) {
	switch {
	case t.Azure != nil:
		return azurestore.Open(*t.Azure, azurestore.Deps{})
	case t.GCS != nil:
		return gcsstore.Open(ctx, *t.GCS)
	case t.S3 != nil:
		return s3store.Open(ctx, *t.S3, s3store.Deps{})
	}
	return miniostore.Open(*t.Minio, miniostore.Deps{})
}
