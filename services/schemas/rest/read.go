package rest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/protobuf"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/schemas"
	"github.com/malachilog/malachi/storage"
)

type reference struct {
	Name    string `json:"name"`
	Subject string `json:"subject"`
	Version int32  `json:"version"`
}

// described is a version, a schema, or a part of one.
type described struct {
	Subject    string      `json:"subject,omitzero"`
	Version    int32       `json:"version,omitzero"`
	ID         schema.ID   `json:"id,omitzero"`
	GUID       string      `json:"guid,omitzero"`
	Type       schema.Type `json:"schemaType,omitzero"`
	References []reference `json:"references,omitzero"`
	Schema     string      `json:"schema,omitzero"`
	Deleted    bool        `json:"deleted,omitzero"`
	Warnings   []string    `json:"warnings,omitempty"`
}

// describe returns a version with its schema. The use needs only an ID.
func (c *call) describe(ctx context.Context, t *registry.Table, use registry.Use) (*described, error) {
	e, err := t.FindEntry(schema.Name{ID: use.ID})
	if err != nil {
		return nil, err
	}
	d := &described{
		Subject: use.Subject, Version: use.Number, Deleted: use.Deleted,
		ID: e.ID, GUID: e.GUID().String(), Type: e.Type,
	}
	for _, r := range e.References {
		d.References = append(d.References, reference{r.Name, r.Subject, r.Version})
	}
	if d.Schema, err = c.formatText(ctx, t, e); err == nil && !c.ticket.ReserveResponse(d.countBytes()) {
		err = errNoMemory
	}
	return d, err
}

// countBytes is about its size as JSON.
func (d *described) countBytes() int {
	size := 128 + len(d.Subject) + len(d.Schema)
	for _, r := range d.References {
		size += 48 + len(r.Name) + len(r.Subject)
	}
	return size
}

// formatText applies the parameter format.
func (c *call) formatText(ctx context.Context, t *registry.Table, e *registry.Entry) (string, error) {
	text, err := e.ReadText()
	format := c.query.Get("format")
	if err != nil || e.Type != schema.Protobuf || format == "registered" ||
		protobuf.IsDescriptor(text) == (format == "serialized") {
		return text, err
	}
	source, err := t.ReadSource(e)
	if err != nil {
		return "", err
	}
	c.chargeSource(source)
	form, err := c.Schemas.Describe(ctx, source)
	if err != nil && format != "serialized" && !errors.Is(err, storage.ErrOverloaded) {
		return text, nil // it has no text form
	}
	if err != nil {
		return "", err
	}
	return cmp.Or(form.Descriptor, form.Text, text), nil
}

// onlyText reduces the response of a handler to the text of its schema.
func onlyText(h handler) handler {
	return func(c *call, ctx context.Context) (any, error) {
		response, err := h(c, ctx)
		if err != nil {
			return nil, err
		}
		return plainText(response.(*described).Schema), nil
	}
}

// parseName returns the ID or the GUID of the path.
func (c *call) parseName() (name schema.Name, _ error) {
	id, guid := c.request.PathValue("id"), c.request.PathValue("guid")
	if number, err := strconv.ParseInt(id, 10, 32); err == nil && number > 0 {
		return schema.Name{ID: schema.ID(number)}, nil
	}
	if parsed, ok := schema.ParseGUID(guid); ok {
		return schema.Name{GUID: parsed}, nil
	}
	return name, fail(codeSchemaNotFound, "%.50q is not the ID or the GUID of a schema", id+guid)
}

// findNamed returns the schema that the path names. One that the caller may not see is not found:
// IDs come from the content, so a denial would confirm a guess.
func (c *call) findNamed(ctx context.Context, mayBeCached bool) (t *registry.Table, _ schema.ID, _ error) {
	name, err := c.parseName()
	if err != nil {
		return nil, 0, err
	}
	t = c.Store.CachedSchemas()
	if mayBeCached {
		if e, err := t.FindEntry(name); err == nil && newVisibility(t).hasSchema(ctx, e.ID) {
			return t, e.ID, nil
		}
	}
	if t, err = c.Store.ReadSchemas(ctx); err != nil {
		return nil, 0, err
	}
	if e, err := t.FindEntry(name); err == nil {
		if !newVisibility(t).hasSchema(ctx, e.ID) { // this reads the current grants
			if err := c.require(ctx, "", access.View); err != nil && !errors.As(err, new(*access.Denial)) {
				return nil, 0, err
			}
		}
		if newVisibility(t).hasSchema(ctx, e.ID) {
			return t, e.ID, nil
		}
	}
	return nil, 0, fail(codeSchemaNotFound, "%s is not registered, or the caller has no grant for its subject", name)
}

func (c *call) getSchema(ctx context.Context) (any, error) {
	t, id, err := c.findNamed(ctx, true)
	if err != nil {
		return nil, err
	}
	return c.describe(ctx, t, registry.Use{Version: registry.Version{ID: id}})
}

func (c *call) listIDs(ctx context.Context) (any, error) {
	_, id, err := c.findNamed(ctx, true)
	return []struct {
		Context string    `json:"context"`
		ID      schema.ID `json:"id"`
	}{{".", id}}, err
}

// selects applies the parameters deleted and deletedOnly, which Python writes as deleted_only.
func (c *call) selects(isDeleted bool) bool {
	if c.isSet("deletedOnly") || c.isSet("deleted_only") {
		return isDeleted
	}
	return !isDeleted || c.isSet("deleted")
}

func (c *call) listUses(ctx context.Context) (uses []described, _ error) {
	t, id, err := c.findNamed(ctx, false)
	if err != nil {
		return nil, err
	}
	s := newVisibility(t)
	for use := range t.Uses(id) {
		if c.selects(use.Deleted) && s.hasVersion(ctx, use.Subject, use.Number) {
			uses = append(uses, described{Subject: use.Subject, Version: use.Number})
		}
	}
	return uses, nil
}

func (c *call) listVersionsOfSchema(ctx context.Context) (any, error) {
	uses, err := c.listUses(ctx)
	return cutPage(c, uses), err
}

func (c *call) listSubjectsOfSchema(ctx context.Context) (any, error) {
	uses, err := c.listUses(ctx)
	var names []string
	for _, use := range uses {
		names = append(names, use.Subject)
	}
	return cutPage(c, slices.Compact(names)), err
}

// selectSubjects returns those with the parameter subjectPrefix that the caller may see.
func (c *call) selectSubjects(ctx context.Context, t *registry.Table) (selected []*registry.Subject) {
	// Clients name all contexts, or the default one.
	prefix := strings.TrimPrefix(strings.TrimPrefix(c.query.Get("subjectPrefix"), ":*:"), ":.:")
	for s := range t.Subjects() {
		if len(s.Versions) > 0 && strings.HasPrefix(s.Name, prefix) && schemas.MaySee(ctx, s.Name) {
			selected = append(selected, s)
		}
	}
	return selected
}

func (c *call) listSubjects(ctx context.Context) (any, error) {
	t, err := c.Store.ReadSchemas(ctx)
	if err != nil {
		return nil, err
	}
	var names []string
	for _, s := range c.selectSubjects(ctx, t) {
		if _, err := s.Find(registry.Latest, false); c.selects(err != nil) {
			names = append(names, s.Name)
		}
	}
	return cutPage(c, names), nil
}

func (c *call) selectVersions(s *registry.Subject) []registry.Version {
	return slices.DeleteFunc(slices.Clone(s.Versions), func(v registry.Version) bool { return !c.selects(v.Deleted) })
}

func (c *call) listSchemas(ctx context.Context) (any, error) {
	t, err := c.Store.ReadSchemas(ctx)
	if err != nil {
		return nil, err
	}
	c.query.Set("format", "registered") // a conversion could compile the whole registry
	var uses []registry.Use
	for _, s := range c.selectSubjects(ctx, t) {
		versions := c.selectVersions(s)
		if c.isSet("latestOnly") {
			versions = versions[max(len(versions)-1, 0):]
		}
		for _, v := range versions {
			uses = append(uses, registry.Use{Subject: s.Name, Version: v})
		}
	}
	var list []*described
	size := 0
	defer func() { c.ticket.Charge(size) }() // also if it fails
	for _, use := range cutPage(c, uses) {
		d, err := c.describe(ctx, t, use)
		if err != nil {
			return nil, err
		}
		list, size = append(list, d), size+d.countBytes()
		if size > LimitListed.Max {
			return nil, fmt.Errorf("ask for fewer with offset and limit: %w", LimitListed.Exceeded(0))
		}
	}
	return list, nil
}

func (c *call) listVersions(ctx context.Context) (any, error) {
	t, err := c.readSubject(ctx)
	if err != nil {
		return nil, err
	}
	s := t.FindSubject(c.subject)
	if _, err := s.Find(registry.Latest, c.selects(true)); err != nil {
		return nil, c.explain(err)
	}
	var numbers []int32
	for _, v := range c.selectVersions(s) {
		numbers = append(numbers, v.Number)
	}
	return cutPage(c, numbers), nil
}

// findVersion returns the version that the path names.
func (c *call) findVersion(ctx context.Context, withDeleted bool) (t *registry.Table, v registry.Version, err error) {
	if t, err = c.Store.ReadSchemas(ctx); err == nil {
		err = c.requireVersion(ctx, newVisibility(t), c.subject, c.version)
	}
	if err == nil && withDeleted {
		v, err = t.FindSubject(c.subject).Find(c.version, true)
	} else if err == nil {
		v, err = t.FindReferable(c.subject, c.version)
	}
	return t, v, c.explain(err)
}

func (c *call) getVersion(ctx context.Context) (any, error) {
	t, v, err := c.findVersion(ctx, c.isSet("deleted"))
	if err != nil {
		return nil, err
	}
	return c.describe(ctx, t, registry.Use{Subject: c.subject, Version: v})
}

func (c *call) listReferrers(ctx context.Context) (any, error) {
	t, v, err := c.findVersion(ctx, c.version != registry.Latest)
	if err != nil {
		return nil, err
	}
	var ids []schema.ID
	s := newVisibility(t)
	for id := range t.Referrers(c.subject, v.Number) {
		selected := slices.ContainsFunc(slices.Collect(t.Uses(id)), func(u registry.Use) bool {
			return c.selects(u.Deleted)
		})
		if selected && s.hasSchema(ctx, id) {
			ids = append(ids, id)
		}
	}
	return cutPage(c, ids), nil
}
