package codec

import (
	"maps"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
)

// maxVersions is how many of a subject's last versions are listed.
const maxVersions = 1000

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
	if d.versionsOf != subject {
		d.versionsOf, d.versions = subject, map[int32]schema.ID{}
	}
	for version := latest; version > max(latest-maxVersions, 0) && d.err == nil; version-- {
		if _, isKnown := d.versions[version]; !isKnown {
			d.versions[version], _ = d.FindVersion(subject, version)
		}
	}
	for _, version := range slices.Sorted(maps.Keys(d.versions)) {
		if id := d.versions[version]; id != 0 && !slices.Contains(ids, id) {
			ids = append(ids, id)
		}
	}
	return ids
}
