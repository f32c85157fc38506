package s3store

import (
	"context"
	"errors"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
	"github.com/malachilog/malachi/tiering/objectstore/s3code"
)

var _ objectstore.Prober = (*Store)(nil)

// Rules implements objectstore.Prober.
func (s *Store) Rules(ctx context.Context, prefix string) (objectstore.Rules, error) {
	lifecycle, err := s.client.GetBucketLifecycleConfiguration(ctx,
		&s3.GetBucketLifecycleConfigurationInput{Bucket: &s.cfg.Bucket})
	if parseResponse(err).Code == s3code.NoLifecycle {
		return objectstore.Rules{}, nil
	}
	if err != nil {
		return objectstore.Rules{}, s.mapError(ctx, "lifecycle", "", err)
	}
	if len(lifecycle.Rules) == 0 { // the SDK decodes any other document as an empty configuration
		return objectstore.Rules{}, objectstore.Fail("lifecycle", "", objectstore.ErrInvalid,
			errors.New("the response has neither rules nor the error "+s3code.NoLifecycle))
	}
	var rules []s3code.Rule
	for _, r := range lifecycle.Rules {
		rules = append(rules, convertRule(r))
	}
	return s3code.SummarizeRules(rules, prefix), nil
}

func convertRule(r types.LifecycleRule) s3code.Rule {
	old := r.NoncurrentVersionExpiration
	out := s3code.Rule{
		ID: aws.ToString(r.ID), Status: string(r.Status),
		ExpiresNoncurrent: old != nil && aws.ToInt32(old.NoncurrentDays) > 0 &&
			aws.ToInt32(old.NewerNoncurrentVersions) == 0,
		Prefix:  aws.ToString(r.Prefix), //nolint:staticcheck // old rules have it there
		Expires: r.Expiration != nil && (r.Expiration.Date != nil || aws.ToInt32(r.Expiration.Days) > 0),
	}
	if f := r.Filter; f != nil {
		out.Prefix += aws.ToString(f.Prefix)
		out.Tagged = f.Tag != nil && aws.ToString(f.Tag.Key) != ""
		out.Sized = aws.ToInt64(f.ObjectSizeGreaterThan) > 0 || aws.ToInt64(f.ObjectSizeLessThan) > 0
		if f.And != nil {
			out.Sized = out.Sized || aws.ToInt64(f.And.ObjectSizeGreaterThan) > 0 ||
				aws.ToInt64(f.And.ObjectSizeLessThan) > 0
			out.Prefix += aws.ToString(f.And.Prefix)
			out.Tagged = out.Tagged || len(f.And.Tags) > 0
		}
	}
	for _, t := range r.Transitions {
		out.Classes = append(out.Classes, string(t.StorageClass))
	}
	return out
}

// Versioned implements objectstore.Prober.
func (s *Store) Versioned(ctx context.Context) (bool, error) {
	v, err := s.client.GetBucketVersioning(ctx, &s3.GetBucketVersioningInput{Bucket: &s.cfg.Bucket})
	if err != nil {
		return false, s.mapError(ctx, "versioning", "", err)
	}
	return v.Status != "", nil
}

// PutDamaged implements objectstore.Prober.
func (s *Store) PutDamaged(ctx context.Context, key string) error {
	if s.cfg.Checksums == cloudconfig.NoChecksums { // everything is read back, as the caller of Put sees
		c := objectstore.ContentOf([]byte("damaged"))
		c.CRC32C ^= 1
		_, err := s.Put(ctx, key, c, objectstore.PutOptions{})
		return err
	}
	in, err := s.newPutInput(ctx, key, objectstore.ContentOf([]byte("what was meant")), objectstore.PutOptions{})
	if err != nil {
		return err
	}
	in.Body = strings.NewReader("what is stored")
	_, err = s.client.PutObject(ctx, in, s.unsigned...)
	return s.mapError(ctx, "put", key, err)
}
