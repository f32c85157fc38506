package schemaclient

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"net/http"
)

// Latest stands for the highest version, and All for every version of a subject.
const (
	Latest int32 = -1
	All    int32 = 0
)

// Schema is a schema as it is registered.
type Schema struct {
	// Type is AVRO, PROTOBUF or JSON. Empty means AVRO in a request, and does not occur in a
	// result.
	Type       string      `json:"schemaType,omitempty"`
	Text       string      `json:"schema"`
	References []Reference `json:"references,omitempty"`
	// Other registries can have these two. The built-in one refuses them.
	Metadata json.RawMessage `json:"metadata,omitempty"`
	RuleSet  json.RawMessage `json:"ruleSet,omitempty"`
}

// Reference names the version that has an Avro type, a Protobuf import or a JSON $ref.
type Reference struct {
	Name    string `json:"name"`
	Subject string `json:"subject"`
	Version int32  `json:"version"`
}

// Version is a schema in a subject.
type Version struct {
	Subject string `json:"subject,omitempty"`
	Number  int32  `json:"version,omitempty"`
	ID      int32  `json:"id,omitempty"`
	GUID    string `json:"guid,omitempty"`
	Schema
	// Warnings are set only by Lookup.
	Warnings []string `json:"warnings,omitempty"`
}

// ListSubjects returns the subjects that the caller may see. deleted adds the soft-deleted ones.
func (c *Client) ListSubjects(ctx context.Context, deleted bool) ([]string, error) {
	return call[[]string](ctx, c, http.MethodGet, "/subjects"+option("deleted", deleted), nil)
}

// ListVersions returns the numbers of a subject's versions. deleted adds the soft-deleted ones.
func (c *Client) ListVersions(ctx context.Context, subject string, deleted bool) ([]int32, error) {
	return call[[]int32](ctx, c, http.MethodGet, versionsPath(subject)+option("deleted", deleted), nil)
}

// GetVersion returns a version by its number or Latest. deleted also finds a soft-deleted one.
func (c *Client) GetVersion(ctx context.Context, subject string, number int32, deleted bool) (Version, error) {
	return c.callVersion(ctx, http.MethodGet, selectionPath(subject, number)+option("deleted", deleted), nil)
}

// GetRegistered returns the text of a version as it was registered, so a Protobuf descriptor stays
// one. Other registries ignore that format or fail on it, and the result is then v.Text.
func (c *Client) GetRegistered(ctx context.Context, v *Version) (string, error) {
	if v.Type != "PROTOBUF" {
		return v.Text, nil
	}
	path := selectionPath(v.Subject, v.Number) + "?deleted=true&format=registered"
	got, err := c.callVersion(ctx, http.MethodGet, path, nil)
	e, isAnswer := errors.AsType[*Error](err)
	if isAnswer && e.Status <= http.StatusNotImplemented && e.Status != http.StatusTooManyRequests {
		return v.Text, nil
	}
	return got.Text, err
}

// GetSchema returns the schema with an ID.
func (c *Client) GetSchema(ctx context.Context, id int32) (Schema, error) {
	v, err := c.callVersion(ctx, http.MethodGet, SchemaPath(id), nil)
	return v.Schema, err
}

// Lookup returns the version of a subject that has a schema.
func (c *Client) Lookup(ctx context.Context, subject string, s Schema) (Version, error) {
	return c.callVersion(ctx, http.MethodPost, subjectPath(subject)+"?warnings=true", s)
}

func (c *Client) callVersion(ctx context.Context, method, path string, body any) (Version, error) {
	v, err := call[Version](ctx, c, method, path, body)
	v.Type = cmp.Or(v.Type, "AVRO")
	return v, err
}

// Register adds a schema to a subject, unless it has it already, and returns its ID. Lookup then
// returns its version.
func (c *Client) Register(ctx context.Context, subject string, s Schema) (id int32, _ error) {
	v, err := call[Version](ctx, c, http.MethodPost, versionsPath(subject), s)
	return v.ID, err
}

// Import adds a version with its ID, GUID and number, and returns the GUID that it then has. The
// subject must be in the mode IMPORT.
func (c *Client) Import(ctx context.Context, v Version) (guid string, _ error) {
	path := versionsPath(v.Subject)
	v.Subject = ""
	stored, err := call[Version](ctx, c, http.MethodPost, path, v)
	return stored.GUID, err
}

// Verdict is the result of a compatibility check.
type Verdict struct {
	Compatible bool `json:"is_compatible"`
	// Messages are the reasons why it is not.
	Messages []string `json:"messages"`
	Warnings []string `json:"warnings"`
}

// Check compares a schema with one version, or for All with those that a registration would.
func (c *Client) Check(ctx context.Context, subject string, number int32, s Schema) (Verdict, error) {
	path := "/compatibility" + selectionPath(subject, number) + "?verbose=true&warnings=true"
	return call[Verdict](ctx, c, http.MethodPost, path, s)
}

// Delete deletes one version or All, and returns their numbers. A permanent deletion needs a soft
// one first.
func (c *Client) Delete(ctx context.Context, subject string, number int32, permanent bool) ([]int32, error) {
	query := option("permanent", permanent)
	if number == All {
		return call[[]int32](ctx, c, http.MethodDelete, subjectPath(subject)+query, nil)
	}
	deleted, err := call[int32](ctx, c, http.MethodDelete, selectionPath(subject, number)+query, nil)
	if err != nil {
		return nil, err
	}
	return []int32{deleted}, nil
}
