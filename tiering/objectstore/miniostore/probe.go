package miniostore

import (
	"context"
	"strings"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/s3code"
)

var _ objectstore.Prober = (*Store)(nil)

// Rules implements objectstore.Prober.
func (s *Store) Rules(ctx context.Context, prefix string) (objectstore.Rules, error) {
	lifecycle, err := s.core.GetBucketLifecycle(ctx, s.cfg.Bucket)
	if parseResponse(err).Code == s3code.NoLifecycle {
		return objectstore.Rules{}, nil
	}
	if err != nil {
		return objectstore.Rules{}, s.mapError(ctx, "lifecycle", "", err)
	}
	var rules []s3code.Rule
	for _, r := range lifecycle.Rules {
		f, old := r.RuleFilter, r.NoncurrentVersionExpiration
		rules = append(rules, s3code.Rule{
			ID:     r.ID,
			Status: r.Status,
			Prefix: r.Prefix + f.Prefix + f.And.Prefix,
			Tagged: !f.Tag.IsEmpty() || len(f.And.Tags) > 0,
			Sized: max(f.ObjectSizeGreaterThan, f.ObjectSizeLessThan,
				f.And.ObjectSizeGreaterThan, f.And.ObjectSizeLessThan) > 0,
			Expires: !r.Expiration.IsDaysNull() || !r.Expiration.IsDateNull() ||
				r.AllVersionsExpiration.Days > 0,
			ExpiresNoncurrent: old.NoncurrentDays > 0 && old.NewerNoncurrentVersions == 0,
			Classes:           []string{r.Transition.StorageClass},
		})
	}
	return s3code.SummarizeRules(rules, prefix), nil
}

// Versioned implements objectstore.Prober.
func (s *Store) Versioned(ctx context.Context) (bool, error) {
	v, err := s.core.GetBucketVersioning(ctx, s.cfg.Bucket)
	return v.Enabled() || v.Suspended(), s.mapError(ctx, "versioning", "", err)
}

// PutDamaged implements objectstore.Prober.
func (s *Store) PutDamaged(ctx context.Context, key string) error {
	sent, promised := strings.NewReader("what is sent"), objectstore.ContentOf([]byte("what was meant"))
	_, err := s.core.PutObject(ctx, s.cfg.Bucket, key, sent, sent.Size(), "", "", s.putOptions(objectstore.PutOptions{},
		map[string]string{crcHeader: objectstore.FullSum(promised.CRC32C).String()}))
	return s.mapError(ctx, "put", key, err)
}
