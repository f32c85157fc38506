package broker

import (
	"errors"
	"path/filepath"

	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/admin"
	"github.com/malachilog/malachi/services/admin/users"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/segments/repair/salvage"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
)

func (b *Broker) salvageDir() salvage.Dir {
	path := filepath.Join(b.cfg.Data, salvage.DirName)
	if absolute, err := filepath.Abs(path); err == nil {
		path = absolute
	}
	return salvage.Dir{FS: b.fs, Path: path, Self: b.self, Logger: b.log}
}

func (b *Broker) newKeeper() *salvage.Keeper {
	return &salvage.Keeper{
		Dir: b.salvageDir(), ControlPlane: b.cp, Store: b.store, FindNote: b.notes.Find, Drop: b.replicas.Drop,
		DiscardIndex: func(id storage.SegmentID) { b.backEdges.keyIndex.Get().Discard(id) },
	}
}

// isSuperseded is salvage.IsSuperseded for a local replica and the cached metadata.
func (b *Broker) isSuperseded(id storage.SegmentID) bool {
	held, err := b.store.Info(id)
	t, _ := b.cp.CachedTopicByUID(id.Range.Topic)
	return err == nil && salvage.IsSuperseded(t, held)
}

// closeNotes only logs a failure, because a broker with a full disk still stops cleanly.
func (b *Broker) closeNotes() {
	if err := b.notes.Close(); err != nil {
		b.log.Warn("failed to note the committed ends of open segments", "error", err)
	}
}

// keepOmitted saves metadata that the cluster has lost, in the form that the API lists it.
func (b *Broker) keepOmitted(m controlplane.Omitted) error {
	dir := b.salvageDir()
	if err := dir.SaveSuspects(m.Suspects); err != nil {
		return err
	}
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
