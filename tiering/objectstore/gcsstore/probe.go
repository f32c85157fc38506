package gcsstore

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	gcs "google.golang.org/api/storage/v1"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/s3code"
)

var _ objectstore.Prober = (*Store)(nil)

func (s *Store) getBucket(ctx context.Context, op string) (*gcs.Bucket, error) {
	bucket, err := s.api.Buckets.Get(s.cfg.Bucket).Context(ctx).Do()
	if err == nil && (bucket == nil || bucket.Name != s.cfg.Bucket) {
		err = badResponse(op, "", "the response does not describe the bucket")
	}
	if err != nil {
		e := mapError(ctx, op, "", err)
		e.Advice = "allow storage.buckets.get"
		return nil, e
	}
	return bucket, nil
}

// Rules implements objectstore.Prober. It ignores changes of storage class, because objects of
// every class can be read immediately.
func (s *Store) Rules(ctx context.Context, prefix string) (objectstore.Rules, error) {
	bucket, err := s.getBucket(ctx, "lifecycle")
	if err != nil {
		return objectstore.Rules{}, err
	}
	var rules []s3code.Rule
	if bucket.Lifecycle != nil {
		for i, r := range bucket.Lifecycle.Rule {
			if r != nil && r.Action != nil && r.Action.Type == "Delete" && r.Condition != nil {
				rules = append(rules, convertDeleteRule(fmt.Sprintf("rule %d", i+1), r.Condition)...)
			}
		}
	}
	sum := s3code.SummarizeRules(rules, prefix)
	sum.Expire = slices.Compact(sum.Expire)
	if policy := bucket.SoftDeletePolicy; policy != nil {
		sum.SoftDelete = time.Duration(policy.RetentionDurationSeconds) * time.Second
	}
	return sum, nil
}

// convertDeleteRule returns one rule per prefix. A condition on suffixes or storage classes is
// assumed to match some objects, but not all.
func convertDeleteRule(name string, c *gcs.BucketLifecycleRuleCondition) (rules []s3code.Rule) {
	if c.CustomTimeBefore != "" || c.DaysSinceCustomTime > 0 { // Malachi sets no custom time
		return nil
	}
	excludesLive := c.IsLive != nil && !*c.IsLive
	hasVersionCondition := c.NumNewerVersions > 0 || c.DaysSinceNoncurrentTime > 0 || c.NoncurrentTimeBefore != ""
	noncurrent := excludesLive || hasVersionCondition
	hasFixedDate := c.NoncurrentTimeBefore != "" || c.CreatedBefore != ""
	hasObjectFilter := len(c.MatchesSuffix) > 0 || len(c.MatchesStorageClass) > 0
	// A deleted object has no newer version, and a fixed date does not cover later objects.
	matchesAll := c.NumNewerVersions == 0 && !hasFixedDate && !hasObjectFilter
	prefixes := c.MatchesPrefix
	if len(prefixes) == 0 {
		prefixes = []string{""}
	}
	for _, prefix := range prefixes {
		rules = append(rules, s3code.Rule{
			ID: name, Status: "Enabled", Prefix: prefix,
			Expires: !noncurrent, ExpiresNoncurrent: noncurrent && matchesAll,
		})
	}
	return rules
}

// Versioned implements objectstore.Prober.
func (s *Store) Versioned(ctx context.Context) (bool, error) {
	bucket, err := s.getBucket(ctx, "versioning")
	return err == nil && bucket.Versioning != nil && bucket.Versioning.Enabled, err
}

// PutDamaged implements objectstore.Prober.
func (s *Store) PutDamaged(ctx context.Context, key string) error {
	expected := objectstore.ContentOf([]byte("what was meant"))
	_, err := s.insertObject(ctx, key, strings.NewReader("what is stored"), expected.CRC32C, objectstore.PutOptions{})
	return err
}
