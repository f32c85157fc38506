package schemas

import (
	"context"
	"errors"
	"time"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
)

const (
	// maxLookupTime is how long one page waits for schemas. Its other records then stay undecoded.
	maxLookupTime = 2 * time.Second
	// maxMissAge is how long readers believe that an outside registry lacks a schema.
	maxMissAge = 5 * time.Second
	// maxMisses keeps a page of binary values from using up the lookups in an outside registry.
	maxMisses = 8
)

var errHidden = errors.New("it is not registered, or the caller has no grant for its subject")

// NewDecoder returns a decoder for one page of the caller's records.
func (s *Service) NewDecoder(ctx context.Context) *schema.Decoder {
	var since time.Time
	timeout, misses := maxLookupTime, 0
	find := func(name schema.Name) (schema.Compiled, error) {
		began := time.Now()
		if since.IsZero() && s.UsesOutside() {
			since = began.Add(-maxMissAge)
		} else if since.IsZero() {
			since = began
		}
		callCtx, cancel := context.WithTimeout(ctx, timeout)
		defer func() { cancel(); timeout -= time.Since(began) }()
		lookup, stop := context.WithCancel(callCtx)
		defer stop()
		if misses >= maxMisses { // only cached schemas
			stop()
		}
		k, err := s.find(lookup, name, since, func(k *Known) bool { return k.isVisible(ctx) })
		if errors.Is(err, registry.ErrSchemaNotFound) {
			err = errHidden
			if s.UsesOutside() {
				misses++
			}
		}
		if err != nil {
			return schema.Compiled{}, err
		}
		compiled, err := s.compile(callCtx, k)
		return s.gate(ctx, compiled), err
	}
	findLatest := func(subject string) (schema.Compiled, error) {
		if !MaySee(ctx, subject) {
			return schema.Compiled{}, nil
		}
		began := time.Now()
		callCtx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		v, err := s.registry.FindVersion(callCtx, subject, registry.Latest)
		timeout -= time.Since(began)
		if errors.Is(err, registry.ErrSubjectNotFound) || errors.Is(err, registry.ErrVersionNotFound) {
			return schema.Compiled{}, nil
		} else if err != nil {
			return schema.Compiled{}, err
		}
		return find(schema.Name{ID: v.ID})
	}
	return &schema.Decoder{Find: find, FindLatest: findLatest}
}
