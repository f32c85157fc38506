package rest

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/schemas"
)

// decodeDraft also takes the answer of another registry, as a migration sends it.
func (c *call) decodeDraft() (*registry.Draft, error) {
	d := &registry.Draft{Subject: c.subject, Owner: c.owner()}
	var references []reference
	var guid string
	if err := c.decodeBody(map[string]any{
		"schema": &d.Text, "schemaType": &d.Type, "references": &references, "id": &d.ID, "version": &d.Number,
		"subject": nil, "guid": &guid, "ts": nil,
	}); err != nil {
		return nil, err
	}
	d.Type, d.ID, d.Number = cmp.Or(d.Type, schema.Avro), max(d.ID, 0), max(d.Number, 0) // Java sends -1 for none
	var isValid bool
	if d.GUID, isValid = schema.ParseGUID(guid); !isValid && guid != "" && d.ID != 0 {
		return nil, fail(codeInvalidSchema, "guid %.50q: want a UUID", guid)
	}
	for _, r := range references {
		if r.Name == "" || registry.CheckSubject(r.Subject) != nil {
			return nil, fail(codeInvalidSchema, "a reference needs a name, a subject and a version")
		}
		d.References = append(d.References, registry.Reference{Name: r.Name, Subject: r.Subject, Version: r.Version})
	}
	return d, nil
}

// resolve returns the current table, and the content of a draft if the caller may read all of it.
func (c *call) resolve(ctx context.Context, d *registry.Draft) (*registry.Table, *registry.Content, error) {
	t, err := c.Store.ReadSchemas(ctx)
	if err != nil {
		return nil, nil, err
	}
	s := newVisibility(t)
	for _, r := range d.References {
		if err := c.requireVersion(ctx, s, r.Subject, r.Version); err != nil {
			return nil, nil, err
		}
	}
	content, err := t.Resolve(d)
	return t, content, err
}

func (c *call) lookUp(ctx context.Context) (any, error) {
	d, err := c.decodeDraft()
	if err != nil {
		return nil, err
	}
	t, content, err := c.resolve(ctx, d)
	if err != nil {
		return nil, err
	}
	wasVisible := schemas.MaySee(ctx, c.subject)
	v, err := c.findContent(ctx, t, content, c.isSet("deleted"))
	if v == nil && err == nil && !wasVisible {
		if err = c.requireVisible(ctx, c.subject); err == nil { // the grant is new
			v, err = c.findContent(ctx, t, content, c.isSet("deleted"))
		}
	}
	if err != nil {
		return nil, err
	}
	if v != nil {
		found, err := c.describe(ctx, t, registry.Use{Subject: c.subject, Version: *v})
		if err == nil && c.isSet("warnings") {
			found.Warnings = c.listWarnings(ctx, content.Source)
		}
		return found, err
	}
	if _, err := t.FindSubject(c.subject).Find(registry.Latest, c.isSet("deleted")); err != nil {
		return nil, c.explain(err)
	}
	return nil, fail(codeSchemaNotFound, "subject %.200q does not have this schema: register it first", c.subject)
}

// register answers without the text, which clients would cache in place of the form that they need.
func (c *call) register(ctx context.Context) (any, error) {
	d, err := c.decodeDraft()
	if err != nil {
		return nil, err
	}
	t, v, err := c.tryRegister(ctx, d)
	if errors.Is(err, registry.ErrOvertaken) {
		t, v, err = c.repeatRegister(ctx, d)
	}
	if err != nil {
		return nil, err
	}
	e, err := t.FindEntry(schema.Name{ID: v.ID})
	if err != nil {
		return nil, err
	}
	return described{ID: v.ID, GUID: e.GUID().String(), Version: v.Number}, nil
}

// repeatRegister checks the schema during its turn. Otherwise each registration in a subject would
// overtake all that wait.
func (c *call) repeatRegister(ctx context.Context, d *registry.Draft) (_ *registry.Table, v registry.Version, _ error) {
	release, err := c.awaitTurn(ctx)
	if err != nil {
		return nil, v, err
	}
	defer release()
	for ctx.Err() == nil {
		if t, v, err := c.tryRegister(ctx, d); !errors.Is(err, registry.ErrOvertaken) {
			return t, v, err
		}
	}
	return nil, v, ctx.Err()
}

// tryRegister returns a table that has the version.
func (c *call) tryRegister(ctx context.Context, d *registry.Draft) (_ *registry.Table, v registry.Version, _ error) {
	t, content, err := c.resolve(ctx, d)
	if err != nil {
		return nil, v, err
	}
	if found, err := c.findOrAuthorize(ctx, t, d, content); err != nil {
		return nil, v, err
	} else if found != nil {
		return t, *found, nil
	}
	if c.Schemas.UsesOutside() && t.FindSettings(c.subject).Mode != registry.Import {
		return nil, v, fail(codeNotPermitted, "the brokers decode and validate with the registry at "+
			"schema_registry_url, in which an ID from this one would name another schema or none: "+
			"register the schema there, or migrate with the mode IMPORT and then remove that setting")
	}
	r, err := t.Prepare(d, c.compiler(ctx))
	if err != nil {
		return nil, v, err
	}
	searched := t.FindSubject(c.subject).Versions
	err = c.change(ctx, func(current *registry.Table) (_ *registry.Table, err error) {
		_, isRepeat := current.FindRegistered(r)
		if !isRepeat && d.ID == 0 && !slices.Equal(current.FindSubject(c.subject).Versions, searched) {
			return nil, registry.ErrOvertaken // a new version can have this schema in another form
		}
		t, v, err = current.Register(r)
		return t, err
	})
	if err != nil {
		return nil, v, err
	}
	if warnings := c.listWarnings(ctx, content.Source); len(warnings) > 0 {
		c.Logger.WarnContext(ctx, "a schema was registered with warnings",
			"subject", c.subject, "id", v.ID, "warnings", warnings)
	}
	return t, v, nil
}

// listWarnings returns none if the schema cannot be compiled now.
func (c *call) listWarnings(ctx context.Context, source *schema.Source) []string {
	c.chargeSource(source)
	compiled, _ := c.Schemas.Compile(ctx, source)
	if w, ok := compiled.(schema.Warner); ok {
		return w.ListWarnings()
	}
	return nil
}

// findOrAuthorize returns the version that has the schema already, or nil if the caller may add
// one. Serializers register every schema that they use, so the former needs no grant for changes.
func (c *call) findOrAuthorize(
	ctx context.Context, t *registry.Table, d *registry.Draft, content *registry.Content,
) (*registry.Version, error) {
	if d.ID != 0 || d.Number != 0 { // it could take the ID that another user's records have
		return nil, c.require(ctx, "", access.Admin)
	}
	wasVisible := schemas.MaySee(ctx, c.subject)
	if v, err := c.findContent(ctx, t, content, false); v != nil || err != nil {
		return v, err
	}
	denial := c.require(ctx, c.subject, access.Subject)
	if !wasVisible && schemas.MaySee(ctx, c.subject) { // the grant is new
		if v, err := c.findContent(ctx, t, content, false); v != nil || err != nil {
			return v, err
		}
	}
	for _, r := range d.References { // a reference keeps its version from being deleted
		if denial == nil {
			denial = c.requireVisible(ctx, r.Subject)
		}
	}
	return nil, denial
}

func (c *call) checkCompatibility(ctx context.Context) (any, error) {
	if c.Schemas.UsesOutside() { // any schema would pass against an empty subject
		return nil, fail(
			codeNotPermitted,
			"the brokers use the registry at schema_registry_url: check the schema there",
		)
	}
	d, err := c.decodeDraft()
	if err == nil {
		err = c.requireVisible(ctx, c.subject)
	}
	if err != nil {
		return nil, err
	}
	t, content, err := c.resolve(ctx, d)
	if err != nil {
		return nil, err
	}
	compile := c.compiler(ctx)
	compiled, err := compile(content.Source)
	if err != nil {
		return nil, err
	}
	if c.version == registry.All { // as in a registration, a schema that the subject has is not checked
		if v, err := c.findContent(ctx, t, content, false); v != nil || err != nil {
			return c.describeCheck(ctx, content.Source, nil), err
		}
	}
	err = t.Check(c.subject, c.version, compiled, compile)
	incompatible, _ := errors.AsType[*registry.Incompatible](err)
	isFirst := c.version == registry.Latest && errors.Is(err, registry.ErrSubjectNotFound)
	if err != nil && incompatible == nil && !isFirst {
		return nil, c.explain(err)
	}
	return c.describeCheck(ctx, content.Source, incompatible), nil
}

func (c *call) describeCheck(ctx context.Context, source *schema.Source, failure *registry.Incompatible) any {
	response := struct {
		IsCompatible bool     `json:"is_compatible"`
		Messages     []string `json:"messages,omitzero"`
		Warnings     []string `json:"warnings,omitempty"`
	}{IsCompatible: failure == nil}
	if c.isSet("warnings") { // strict clients refuse a member that they do not know
		response.Warnings = c.listWarnings(ctx, source)
	}
	if c.isSet("verbose") {
		response.Messages = []string{}
		if failure != nil {
			response.Messages = []string{failure.Error()}
		}
	}
	return response
}
