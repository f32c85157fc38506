package subjects

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
	"github.com/malachilog/malachi/storage"
)

// Salvage imports the versions of a saved registry that the cluster lacks, with their IDs, and
// reports each. A subject that has got another version in the meantime keeps it as its latest one,
// and gets the saved ones as soft-deleted versions, which still decode.
func Salvage(
	ctx context.Context, std terminal.Streams, to *schemaclient.Client, saved *registry.Table,
	isPlan bool, report func(text string),
) error {
	missing, leftOut, err := findMissing(ctx, to, saved)
	if err != nil {
		return fmt.Errorf("compare the saved schemas: %w", explainRefusal(err))
	}
	im := importer{registry: to, std: std}
	if !isPlan && len(missing.subjects) > 0 {
		if err = errors.Join(im.run(ctx, missing, false), im.leaveImportMode(ctx)); err != nil {
			return fmt.Errorf("import the saved schemas: %w", explainRefusal(err))
		}
	}
	err = errors.Join(leftOut...)
	for _, v := range missing.sortVersions() {
		text := fmt.Sprintf("schema %d as version %d of subject %s", v.ID, v.Number, v.Subject)
		i := slices.IndexFunc(
			im.Conflicts,
			func(c conflict) bool { return c.Subject == v.Subject && c.Version == v.Number },
		)
		switch {
		case i >= 0:
			err = errors.Join(err, fmt.Errorf("%s: %s: %w", text, im.Conflicts[i].Reason, storage.ErrConflict))
		case v.isDeleted:
			report(text + ", soft-deleted")
		default:
			report(text)
		}
	}
	return err
}

// versionName identifies a version of the saved registry.
type versionName struct {
	subject string
	number  int32
}

// findMissing returns the versions to import, with the numbers that they get in the cluster. It
// leaves out a schema whose reference is displaced: another number would change its GUID, and it
// would keep the reference from being soft-deleted.
func findMissing(
	ctx context.Context, to *schemaclient.Client, saved *registry.Table,
) (missing contents, leftOut []error, _ error) {
	displaced := map[versionName]bool{}
	for s := range saved.Subjects() {
		existing, err := readHistory(ctx, to, s.Name)
		if err != nil {
			return missing, nil, err
		}
		h, last, hasDiverged := &history{name: s.Name}, int32(0), false
		for _, own := range existing.versions {
			last = own.Number
			hasDiverged = hasDiverged || (!own.isDeleted &&
				!slices.ContainsFunc(s.Versions, func(v registry.Version) bool { return int32(v.ID) == own.ID }))
		}
		for _, v := range s.Versions {
			name := versionName{s.Name, v.Number}
			hasSameID := func(own stored) bool { return own.ID == int32(v.ID) }
			if i := slices.IndexFunc(existing.versions, hasSameID); i >= 0 {
				displaced[name] = existing.versions[i].Number != v.Number
				continue
			}
			content, err := readSaved(saved, v.ID)
			if err != nil {
				return missing, nil, err
			}
			isDeleted := v.Deleted || hasDiverged || v.Number <= last
			last = max(last+1, v.Number)
			displaced[name] = last != v.Number || isDeleted != v.Deleted
			content.Subject, content.Number = s.Name, last
			h.versions = append(h.versions, stored{content, isDeleted})
		}
		if len(h.versions) > 0 {
			missing.subjects = append(missing.subjects, h)
		}
	}
	for _, h := range missing.subjects {
		h.versions = slices.DeleteFunc(h.versions, func(v stored) bool {
			i := slices.IndexFunc(v.References, func(r schemaclient.Reference) bool {
				return displaced[versionName{r.Subject, r.Version}]
			})
			if i >= 0 {
				leftOut = append(
					leftOut,
					fmt.Errorf("schema %d of subject %s is left out, because subject %s, to which "+
						"it refers, has changed since the recovery: %w", v.ID, v.Subject, v.References[i].Subject, storage.ErrConflict),
				)
			}
			return i >= 0
		})
	}
	return missing, leftOut, nil
}

func readSaved(saved *registry.Table, id schema.ID) (s schemaclient.Version, _ error) {
	e, err := saved.FindEntry(schema.Name{ID: id})
	if err != nil {
		return s, err
	}
	for _, r := range e.References {
		s.References = append(
			s.References,
			schemaclient.Reference{Name: r.Name, Subject: r.Subject, Version: r.Version},
		)
	}
	if e.ImportedGUID != (schema.GUID{}) {
		s.GUID = e.ImportedGUID.String()
	}
	s.ID, s.Type = int32(id), string(e.Type)
	s.Text, err = e.ReadText()
	return s, err
}
