package broker

import (
	"errors"
	"path/filepath"

	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/admin"
	"github.com/malachilog/malachi/services/admin/users"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/segments/repair/salvage"
	"github.com/malachilog/malachi/tiering/manifest"
)

func (b *Broker) salvageDir() salvage.Dir {
	path := filepath.Join(b.cfg.Data, salvage.DirName)
	if absolute, err := filepath.Abs(path); err == nil {
		path = absolute
	}
	return salvage.Dir{FS: b.fs, Path: path, Logger: b.log}
}

// keepOmitted saves metadata that a recovery has left out, in the form that the API lists it.
func (b *Broker) keepOmitted(m controlplane.Omitted) error {
	dir := b.salvageDir()
	if m.Vnode != nil {
		return errors.Join(dir.SaveMetadata(salvage.TopicsFile, m.Name, admin.ListTopicsOf(m.Vnode)),
			saveSchemas(dir, m.Name, m.Vnode.Schemas()))
	}
	return errors.Join(dir.SaveMetadata(salvage.PoliciesFile, m.Name, admin.ListPoliciesOf(m.Root)),
		dir.SaveMetadata(salvage.UsersFile, m.Name, users.ListUsersOf(&m.Root.Access)))
}

func saveSchemas(dir salvage.Dir, name string, t *registry.Table) error {
	if t.Version() == 0 {
		return nil
	}
	file, err := manifest.EncodeSchemas(t)
	if err != nil {
		return err
	}
	return dir.Save(name+salvage.SchemasSuffix, file)
}
