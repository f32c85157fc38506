package rest

import (
	"context"
	"slices"

	"github.com/malachilog/malachi/internal/schema/registry"
)

// deleteVersions deletes the version of the path, or all.
func (c *call) deleteVersions(ctx context.Context) (any, error) {
	permanently := c.isSet("permanent")
	var numbers []int32
	err := c.change(ctx, func(t *registry.Table) (next *registry.Table, err error) {
		s := t.FindSubject(c.subject)
		// The last attempt can have been applied, and its repeated proposal then refused.
		if len(numbers) > 0 && !slices.ContainsFunc(s.Versions, func(v registry.Version) bool {
			_, planned := slices.BinarySearch(numbers, v.Number)
			return planned && v.Deleted == permanently
		}) {
			return t, nil
		}
		if c.version == registry.Latest {
			v, err := s.Find(registry.Latest, permanently)
			if err != nil {
				return nil, err
			}
			c.version = v.Number
		}
		next, numbers, err = t.Delete(c.subject, c.version, permanently)
		return next, err
	})
	switch {
	case err != nil:
		return nil, c.explain(err)
	case c.version == registry.All:
		return numbers, nil
	}
	return c.version, nil
}
