package azurestore

import (
	"context"
	"net/http"
	"net/url"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/malachilog/malachi/tiering/objectstore"
)

// List implements objectstore.Bucket. It skips keys up to after itself, because startFrom is
// inclusive, and some servers ignore it.
func (s *Store) List(ctx context.Context, prefix, after string, limit int) (objectstore.Page, error) {
	limit, err := objectstore.CheckList("list", prefix, after, limit)
	if err != nil {
		return objectstore.Page{}, err
	}
	if strings.HasPrefix(after, prefix) {
		ctx = context.WithValue(ctx, startFromKey{}, after)
	}
	opts := container.ListBlobsFlatOptions{MaxResults: new(int32(limit + 1))}
	if prefix != "" {
		opts.Prefix = &prefix
	}
	var found []objectstore.Info
	for {
		out, err := s.client.NewListBlobsFlatPager(&opts).NextPage(ctx)
		if err != nil {
			return objectstore.Page{}, mapError(ctx, "list", prefix, err)
		}
		more := deref(out.NextMarker) != ""
		if out.Segment == nil || (more && *out.NextMarker == deref(opts.Marker)) {
			return objectstore.Page{}, badResponse("list", prefix, "the listing is malformed or does not advance")
		}
		for _, item := range out.Segment.BlobItems {
			key, p := deref(item.Name), deref(item.Properties)
			// Only a hierarchical namespace has resource types. Asking the account directly would
			// need a permission that the data roles lack.
			if deref(p.ResourceType) != "" {
				return objectstore.Page{}, &objectstore.Error{
					Op: "list", Key: prefix, Kind: objectstore.ErrInvalid,
					Advice: "the account has a hierarchical namespace (Data Lake Storage), whose listings " +
						"are not sorted by key: use an account without one",
				}
			}
			if key > after {
				found = append(found, objectstore.Info{
					Key: key, Size: deref(p.ContentLength), Modified: deref(p.LastModified),
				})
			}
		}
		if !more || len(found) >= limit {
			return objectstore.Page{Objects: found[:min(limit, len(found))], More: more || len(found) > limit}, nil
		}
		opts.Marker, opts.MaxResults = out.NextMarker, new(int32(objectstore.MaxList))
	}
}

type startFromKey struct{}

// startFromPolicy adds the context's start key to the first request of a listing. The flat pager of
// azblob 1.8.0 drops its StartFrom option, and version 1.8.4 depends on Apache Arrow.
type startFromPolicy struct{}

func (startFromPolicy) Do(req *policy.Request) (*http.Response, error) {
	raw := req.Raw()
	if key, _ := raw.Context().Value(startFromKey{}).(string); key != "" && !raw.URL.Query().Has("marker") {
		raw.URL.RawQuery += "&startFrom=" + url.QueryEscape(key)
	}
	return req.Next()
}
