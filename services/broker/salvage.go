package broker

import (
	"errors"
	"path/filepath"

	"github.com/malachilog/malachi/services/admin"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/repair/salvage"
	"github.com/malachilog/malachi/services/users"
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
		return dir.SaveMetadata(salvage.TopicsFile, m.Name, admin.ListTopicsOf(m.Vnode))
	}
	return errors.Join(dir.SaveMetadata(salvage.PoliciesFile, m.Name, admin.ListPoliciesOf(m.Root)),
		dir.SaveMetadata(salvage.UsersFile, m.Name, users.ListUsersOf(&m.Root.Access)))
}
