package objectstore

import (
	"context"
	"errors"
)

// Rules summarizes a bucket's lifecycle and versioning configuration.
type Rules struct {
	// Expire lists the rules that delete objects, and Archive those that move them to an archive
	// storage class.
	Expire, Archive []string
	// KeepsDeleted is set if deleted objects remain as noncurrent versions indefinitely.
	KeepsDeleted bool
}

// Prober is an optional driver interface for package doctor. Wrappers forward it.
type Prober interface {
	// Rules returns the rules that apply to the prefix, or ErrInvalid if unsupported.
	Rules(ctx context.Context, prefix string) (Rules, error)

	// PutDamaged sends data with a wrong checksum, bypassing the driver's checks. It returns
	// ErrCorrupt or ErrInvalid if the store rejects it, and nil if the store accepts it.
	PutDamaged(ctx context.Context, key string) error
}

// RulesOf returns b's rules, or ErrInvalid if unsupported.
func RulesOf(ctx context.Context, b Bucket, prefix string) (Rules, error) {
	if p, ok := b.(Prober); ok {
		return p.Rules(ctx, prefix)
	}
	return Rules{}, Fail("rules", "", ErrInvalid, errors.New("not supported by this kind of bucket"))
}

// PutDamaged calls Prober.PutDamaged if b implements it, and otherwise Put with a wrong checksum.
func PutDamaged(ctx context.Context, b Bucket, key string) error {
	if p, ok := b.(Prober); ok {
		return p.PutDamaged(ctx, key)
	}
	c := ContentOf([]byte("damaged on the way"))
	c.CRC32C ^= 1
	_, err := b.Put(ctx, key, c, PutOptions{})
	return err
}

func (u *prefixBucket) Rules(ctx context.Context, prefix string) (Rules, error) {
	r, err := RulesOf(ctx, u.b, u.prefix+prefix)
	return r, u.trimError(err)
}

func (u *prefixBucket) PutDamaged(ctx context.Context, key string) error {
	return u.trimError(PutDamaged(ctx, u.b, u.fullKey(key)))
}
