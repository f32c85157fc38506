package rest

import (
	"context"
	"errors"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/storage"
)

// The bounds of a search for another form of a schema, which parses each candidate.
const maxCandidates, maxCandidateBytes = 100, 1 << 20

// findContent returns the newest visible version of the subject that has a content, or else the
// newest that has it in another form, or nil.
func (c *call) findContent(
	ctx context.Context, t *registry.Table, content *registry.Content, withDeleted bool,
) (*registry.Version, error) {
	s := newVisibility(t)
	var candidates []registry.Version
	for _, v := range slices.Backward(t.FindSubject(c.subject).Versions) {
		e, _ := t.FindEntry(schema.Name{ID: v.ID})
		isExact := e.Digest == content.Digest
		switch {
		case v.Deleted && !withDeleted:
		case !isExact && (len(candidates) == maxCandidates || !mayMatch(content, e)):
		case !s.hasVersion(ctx, c.subject, v.Number):
		case isExact:
			return &v, nil
		default:
			candidates = append(candidates, v)
		}
	}
	if len(candidates) == 0 {
		return nil, nil
	}
	return c.findForm(ctx, t, content.Source, candidates)
}

// mayMatch compares the types and the references. Java sends an Avro schema with all its types.
func mayMatch(content *registry.Content, e *registry.Entry) bool {
	if e.Type != content.Source.Type || e.Type == schema.JSON {
		return false
	}
	lacks := func(all, subset []registry.Reference) bool {
		return slices.ContainsFunc(subset, func(r registry.Reference) bool { return !slices.Contains(all, r) })
	}
	return (e.Type == schema.Avro && len(content.References) == 0) ||
		(!lacks(e.References, content.References) && !lacks(content.References, e.References))
}

func (c *call) findForm(
	ctx context.Context, t *registry.Table, source *schema.Source, candidates []registry.Version,
) (*registry.Version, error) {
	wanted, err := c.readForm(ctx, source)
	if wanted == nil {
		return nil, err
	}
	size := 0
	for _, v := range candidates {
		e, _ := t.FindEntry(schema.Name{ID: v.ID})
		if source, err = t.ReadSource(e); err != nil {
			return nil, err
		}
		if size += c.chargeSource(source); size > maxCandidateBytes {
			break
		}
		if form, err := c.readForm(ctx, source); err != nil {
			return nil, err
		} else if form != nil && form.Matches(wanted) {
			return &v, nil
		}
	}
	return nil, nil
}

// readForm returns nil for an invalid schema, which matches no other.
func (c *call) readForm(ctx context.Context, source *schema.Source) (*schema.Form, error) {
	form, err := c.Schemas.Describe(ctx, source)
	if errors.Is(err, storage.ErrOverloaded) {
		return nil, err
	}
	return form, ctx.Err()
}
