package mirror

import (
	"context"
	"time"

	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
)

// schemasPauseFactor limits the share of time for which a large registry is being read.
const schemasPauseFactor = 10

// followSchemas copies the source's schemas with their IDs. Once all mirrors are promoted, this
// cluster's registry assigns IDs itself, and gets no more.
func (r *runner) followSchemas(ctx context.Context) {
	for r.schemas != nil && ctx.Err() == nil {
		began := time.Now()
		if r.sum().topics > 0 {
			r.log.warn(ctx, "some schemas are not copied", r.copySchemasOnce(ctx))
		}
		await(ctx, nil, max(interval, min(schemasPauseFactor*time.Since(began), startsInterval)))
	}
}

func (r *runner) copySchemasOnce(ctx context.Context) error {
	imported, conflicts, err := r.schemas.Copy(ctx)
	if imported > 0 {
		terminal.Say(r.log.w, "copied %s", terminal.Count(imported, "schema version"))
	}
	r.log.tellEach("schemas", conflicts)
	if err == nil && len(conflicts) > 0 {
		return refuse("the registries have %s: see `malachi schema import`", terminal.Count(len(conflicts), "conflict"))
	}
	return err
}

// assessSchemas names the schemas without which copied records cannot be decoded here.
func (c *clusters) assessSchemas(ctx context.Context, found *findings) error {
	if c.schemas == nil {
		found.add(kindUnchecked, "schemas are not checked: if the source has a registry, pass --registry URL")
		return nil
	}
	missing, err := c.schemas.ListMissing(ctx)
	if len(missing) > 0 {
		found.add(kindSchemas, "these schemas are missing here, or differ: %s: run the copier with --registry, or "+
			"`malachi schema import`", joinSome(missing))
	}
	return err
}
