package metadata

import (
	"errors"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/schema/registry"
)

// SchemasName places the schema registry on the ring. No topic can have it.
const SchemasName = ".schemas"

// EditSchemas is registry.Table.ApplyEdit.
type EditSchemas struct{ Edit *intrav1.SchemaEdit }

func (*EditSchemas) routingName() (string, bool) { return SchemasName, true }

// maxBytes leaves room for an edit that lists every schema.
func (*EditSchemas) maxBytes() int { return maxImportBytes }

func (c *EditSchemas) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_EditSchemas{EditSchemas: c.Edit}
}

func (d *decoder) decodeEditSchemas(p *intrav1.SchemaEdit) *EditSchemas { return &EditSchemas{p} }

func (c *EditSchemas) apply(s *state) Result {
	next, err := s.schemas.ApplyEdit(c.Edit)
	switch {
	case errors.Is(err, registry.ErrOvertaken):
		return Result{Outcome: OutcomeConflict}
	case err != nil:
		return reject(OutcomeInvalid, err.Error())
	}
	s.schemas = next
	return Result{Outcome: OutcomeOK, Unwatched: true}
}

// Schemas returns the registry, which is empty in all shards but the owner of SchemasName.
func (v *View) Schemas() *registry.Table { return v.st.schemas }

// SetSchemas replaces the registry, if this shard owns it.
func (b *Rebuild) SetSchemas(t *registry.Table) {
	if b.st.owns(SchemasName) {
		b.st.schemas = t
	}
}

// writeSchemas gives each schema and subject a frame of its own, which their limits keep small.
func (w *frameWriter) writeSchemas(st *state) {
	if st.schemas.Version() == 0 {
		return
	}
	all := st.schemas.ToProto()
	w.writeFrame(frameSchemas, &intrav1.SchemaEdit{Version: all.Version, Settings: all.Settings})
	for i := range all.Entries {
		w.writeFrame(frameSchemas, &intrav1.SchemaEdit{Entries: all.Entries[i : i+1]})
	}
	for i := range all.Subjects {
		w.writeFrame(frameSchemas, &intrav1.SchemaEdit{Subjects: all.Subjects[i : i+1]})
	}
}

func (r *frameReader) readSchemas(st *state) error {
	var all intrav1.SchemaEdit
	for found := false; ; found = true {
		kind, err := r.peek()
		if err != nil || (kind != frameSchemas && !found) {
			return err
		}
		if kind != frameSchemas {
			if st.schemas, err = st.schemas.ApplyEdit(&all); err != nil {
				return corrupt("schemas: %v", err)
			}
			return nil
		}
		var part intrav1.SchemaEdit
		if err := r.readFrame(kind, &part); err != nil {
			return err
		}
		proto.Merge(&all, &part)
	}
}
