package s3store

import (
	"bytes"
	"context"
	"errors"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/malachilog/malachi/tiering/objectstore"
)

var _ objectstore.Prober = (*Store)(nil)

// Rules implements objectstore.Prober from the bucket's lifecycle configuration and versioning.
// Stores that know neither give ErrInvalid.
func (s *Store) Rules(ctx context.Context, prefix string) (objectstore.Rules, error) {
	var rules objectstore.Rules
	life, err := s.client.GetBucketLifecycleConfiguration(ctx,
		&s3.GetBucketLifecycleConfigurationInput{Bucket: &s.cfg.Bucket})
	if err = s.mapError(ctx, "lifecycle", "", err); err != nil && errorCode(err) != "NoSuchLifecycleConfiguration" {
		return rules, err
	}
	cleans := false
	if err == nil {
		for _, r := range life.Rules {
			if r.Status == types.ExpirationStatusEnabled && ruleAppliesTo(r, prefix) {
				cleans = addRule(&rules, r) || cleans
			}
		}
	}
	v, err := s.client.GetBucketVersioning(ctx, &s3.GetBucketVersioningInput{Bucket: &s.cfg.Bucket})
	if err != nil {
		return rules, s.mapError(ctx, "versioning", "", err)
	}
	rules.KeepsDeleted = v.Status == types.BucketVersioningStatusEnabled && !cleans
	return rules, nil
}

func errorCode(err error) string {
	var e *objectstore.Error
	if errors.As(err, &e) {
		return e.Code
	}
	return ""
}

// ruleAppliesTo reports whether a rule can match keys with the prefix. Tag filters never match,
// because Malachi sets no tags.
func ruleAppliesTo(r types.LifecycleRule, prefix string) bool {
	of := aws.ToString(r.Prefix) //nolint:staticcheck // old rules have it there
	if f := r.Filter; f != nil {
		if f.Tag != nil || f.And != nil && len(f.And.Tags) > 0 {
			return false
		}
		of += aws.ToString(f.Prefix)
		if f.And != nil {
			of += aws.ToString(f.And.Prefix)
		}
	}
	return strings.HasPrefix(of, prefix) || strings.HasPrefix(prefix, of)
}

// addRule adds r's effects to rules, and reports whether it expires noncurrent versions.
func addRule(rules *objectstore.Rules, r types.LifecycleRule) (cleans bool) {
	name := aws.ToString(r.ID)
	if name == "" {
		name = "without a name"
	}
	if e := r.Expiration; e != nil && (e.Date != nil || aws.ToInt32(e.Days) > 0) {
		rules.Expire = append(rules.Expire, name)
	}
	for _, t := range r.Transitions {
		if t.StorageClass == types.TransitionStorageClassGlacier ||
			t.StorageClass == types.TransitionStorageClassDeepArchive {
			rules.Archive = append(rules.Archive, name)
			break
		}
	}
	return r.NoncurrentVersionExpiration != nil
}

// PutDamaged implements objectstore.Prober.
func (s *Store) PutDamaged(ctx context.Context, key string) error {
	if s.cfg.Checksums == NoChecksums { // everything is read back, as the caller of Put sees
		c := objectstore.ContentOf([]byte("damaged"))
		c.CRC32C ^= 1
		_, err := s.Put(ctx, key, c, objectstore.PutOptions{})
		return err
	}
	sent, promised := []byte("what is sent"), []byte("what was meant")
	crc, md5sum, err := s.checksumHeaders(ctx, objectstore.ContentOf(promised))
	if err != nil {
		return contentError(ctx, "put", key, err)
	}
	_, err = s.client.PutObject(ctx, &s3.PutObjectInput{
		Bucket:         &s.cfg.Bucket,
		Key:            &key,
		Body:           bytes.NewReader(sent),
		ContentLength:  aws.Int64(int64(len(sent))),
		ChecksumCRC32C: crc,
		ContentMD5:     md5sum,
	}, s.unsigned...)
	return s.mapError(ctx, "put", key, err)
}
