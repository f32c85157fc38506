package codec

import (
	"context"
	"encoding/json"
	"maps"
	"net/http"
	"slices"

	"connectrpc.com/connect/v2"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

const (
	// maxVersions is how many of a subject's last versions are listed.
	maxVersions = 1000
	// maxResponseBytes bounds a response of the registry's REST API.
	maxResponseBytes = 64 << 20
)

// FindSchema returns a schema by its ID. See Err for failures that can pass.
func (d *Decoder) FindSchema(id schema.ID) (schema.Compiled, error) {
	return d.inner.Find(schema.Name{ID: id})
}

// ListVersions returns the IDs of a subject's versions, oldest first. It returns none if the user
// sees no such subject, and after a failure that Err reports.
func (d *Decoder) ListVersions(subject string) (ids []schema.ID) {
	if d.FindVersion == nil {
		return nil
	}
	_, latest := d.FindVersion(subject, 0)
	if latest == 0 {
		return nil
	}
	if d.versions[subject] == nil {
		d.versions[subject] = map[int32]schema.ID{}
	}
	versions := d.versions[subject]
	for version := latest; version > max(latest-maxVersions, 0) && d.err == nil; version-- {
		if _, isKnown := versions[version]; !isKnown {
			versions[version], _ = d.FindVersion(subject, version)
		}
	}
	for _, version := range slices.Sorted(maps.Keys(versions)) {
		if id := versions[version]; id != 0 && !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	return ids
}

// fetchVersion implements FindVersion. Only GetSchema reaches an outside registry, and only the
// REST API has the soft-deleted versions.
func (d *Decoder) fetchVersion(
	ctx context.Context, s *session.Session, subject string, version int32,
) (schema.ID, int32) {
	var live *v1.GetSchemaResponse
	_, _ = d.retryLookup(ctx, func() (_ schema.Compiled, err error) { // see Err
		_, live, err = fetchSource(ctx, s, &v1.SchemaName{Subject: subject, Version: version})
		return schema.Compiled{}, err
	})
	var stored schemaclient.Version
	if version == 0 {
		d.readRegistry(ctx, s, schemaclient.VersionPath(subject, schemaclient.Latest, true), &stored)
	} else if live == nil {
		d.readRegistry(ctx, s, schemaclient.VersionPath(subject, version, true), &stored)
	}
	if stored.Number > live.GetVersion() {
		return schema.ID(stored.ID), stored.Number
	}
	return schema.ID(live.GetId()), live.GetVersion()
}

// fetchSubjects implements ListSubjects.
func (d *Decoder) fetchSubjects(ctx context.Context, s *session.Session, id schema.ID) (subjects []string) {
	var uses []schemaclient.Version
	d.readRegistry(ctx, s, schemaclient.UsesPath(int32(id), true), &uses)
	for _, use := range uses {
		subjects = append(subjects, use.Subject)
	}
	slices.Sort(subjects)
	return slices.Compact(subjects)
}

// readRegistry gets a path of the built-in registry. It leaves result as it is if the user sees
// nothing there, and after a failure that Err reports.
func (d *Decoder) readRegistry(ctx context.Context, s *session.Session, path string, result any) {
	_, _ = d.retryLookup(ctx, func() (schema.Compiled, error) { // see Err
		res, err := s.Registry().Get(ctx, path, maxResponseBytes)
		if err == nil {
			err = decodeResponse(res, result)
		}
		return schema.Compiled{}, err
	})
}

// decodeResponse returns a *client.Error unless the registry has given its answer. An outage must
// not pass for a missing subject, because the columns would then get the wrong order of versions.
func decodeResponse(res *schemaclient.Response, result any) error {
	failure := &client.Error{Op: "call the schema registry", Message: "HTTP status " + res.Status}
	switch status := res.StatusCode; {
	case status == http.StatusOK:
		return json.Unmarshal(res.Body, result)
	case status == http.StatusUnauthorized:
		failure.Code = connect.CodeUnauthenticated
	case status == http.StatusRequestTimeout, status == http.StatusTooManyRequests,
		status >= http.StatusInternalServerError:
		failure.Code = connect.CodeUnavailable
	default: // it is missing, or needs a grant
		return nil
	}
	return failure
}
