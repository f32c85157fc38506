package rows

// This file finds the subject that orders the versions of a schema.

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
)

// maxSubjects bounds the subjects whose versions are listed for one schema.
const maxSubjects = 16

// ErrNoHistory accompanies ErrFilesOutdated if a new export would stop at the same record.
var ErrNoHistory = errors.New("a new export would not find that schema in the subject of the earlier ones")

// history has the versions of one or more subjects, oldest first.
type history struct {
	subjects []string
	ids      []schema.ID
}

// findHistory returns the history that has a schema. If none has it, it returns that of the topic's
// subject, from which the schema can have been deleted. known has the schemas that the columns are
// made for.
func (c *Converter) findHistory(id schema.ID, typeName string, known []schema.ID) history {
	own := c.readHistory(c.topic + "-value")
	if slices.Contains(own.ids, id) {
		return own
	}
	// The serializers' other naming strategies come next. An outside registry lists no subjects.
	subjects := c.decoder.ListSubjects(id)
	for _, subject := range []string{c.topic + "-" + typeName, typeName} {
		if typeName == "" || (len(subjects) > 0 && !slices.Contains(subjects, subject)) {
			continue
		}
		if h := c.readHistory(subject); slices.Contains(h.ids, id) {
			return h
		}
	}
	var candidates []history
	for _, subject := range subjects[:min(len(subjects), maxSubjects)] {
		if h := c.readHistory(subject); slices.Contains(h.ids, id) {
			candidates = append(candidates, h)
		}
	}
	if len(candidates) == 0 {
		return own
	}
	merged, haveDiverged := mergeHistories(candidates, id, known)
	if haveDiverged && !c.hasWarnedOfSubjects {
		c.hasWarnedOfSubjects = true
		c.say("warning: the subjects %s have schema %d, but disagree on its other versions, so only those on which "+
			"they agree count: register all versions, oldest first, in the subject %s-value",
			strings.Join(merged.subjects, ", "), id, c.topic)
	}
	return merged
}

func (c *Converter) readHistory(subject string) history {
	return history{[]string{subject}, c.decoder.ListVersions(subject)}
}

// mergeHistories returns the versions on which the subjects with the most known schemas agree. All
// candidates have the schema id. A subject that only lacks the first or last versions of the
// longest one does not disagree. Any of them can be another team's, so none decides a disagreement.
func mergeHistories(candidates []history, id schema.ID, known []schema.ID) (merged history, haveDiverged bool) {
	best := slices.MaxFunc(candidates, func(a, b history) int {
		return cmp.Or(cmp.Compare(a.count(known), b.count(known)), cmp.Compare(len(a.ids), len(b.ids)))
	})
	merged.ids = slices.Clone(best.ids)
	for _, h := range candidates {
		if h.count(known) < best.count(known) {
			continue
		}
		merged.subjects = append(merged.subjects, h.subjects...)
		if best.hasRun(h.ids) {
			continue
		}
		haveDiverged = true
		merged.ids = slices.DeleteFunc(merged.ids, func(id schema.ID) bool { return !slices.Contains(h.ids, id) })
		if !slices.IsSortedFunc(merged.ids, h.compare) {
			merged.ids = []schema.ID{id}
		}
	}
	return merged, haveDiverged
}

// hasRun reports whether some schemas are consecutive versions of the history.
func (h history) hasRun(ids []schema.ID) bool {
	first := slices.Index(h.ids, ids[0])
	return first >= 0 && slices.Equal(h.ids[first:min(first+len(ids), len(h.ids))], ids)
}

// compare orders two versions of the history.
func (h history) compare(a, b schema.ID) int {
	return cmp.Compare(slices.Index(h.ids, a), slices.Index(h.ids, b))
}

// count returns how many of some schemas the history has.
func (h history) count(ids []schema.ID) (n int) {
	for _, id := range h.ids {
		if slices.Contains(ids, id) {
			n++
		}
	}
	return n
}

// relate lets the JSON schemas of a subject find each other, because their titles can change
// freely.
func (h history) relate(v *version) {
	if v.Type == schema.JSON && slices.Contains(h.ids, v.ID) {
		for _, subject := range h.subjects {
			v.names = append(v.names, "/"+subject)
		}
	}
}

// isForeseen reports whether a new export has the columns for a schema, whichever of some others it
// meets first.
func (c *Converter) isForeseen(id schema.ID, typeName string, others []schema.ID) bool {
	return !slices.ContainsFunc(others, func(other schema.ID) bool {
		return !slices.Contains(c.findHistory(other, typeName, nil).ids, id)
	})
}

// findRename returns the position of the first version of a family that has renamed one of v's
// top-level fields, or -1. That version is later than v.
func (m *Mapping) findRename(family int, v *version) int {
	isDeclared := map[string]bool{}
	for _, f := range shape.Merge(v.declared.ListAlternatives()).Fields {
		isDeclared[f.Name] = true
		for _, alias := range f.Aliases {
			isDeclared[alias] = true
		}
	}
	isRename := map[schema.ID]bool{}
	for _, c := range m.root.Fields {
		for _, s := range c.Sources {
			if s.Family == family && isDeclared[s.Field] && !isDeclared[c.Field] {
				isRename[s.Until] = true
			}
		}
	}
	return slices.IndexFunc(m.Families[family].Schemas, func(id schema.ID) bool { return isRename[id] })
}
