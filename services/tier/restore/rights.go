package restore

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
)

func (s *Survey) readRights(ctx context.Context, b objectstore.Bucket) error {
	rights, err := manifests.ReadRights(ctx, b, s.survivor.Root.Cluster)
	switch {
	case errors.Is(err, objectstore.ErrNotFound):
	case errors.Is(err, storage.ErrCorrupt):
		s.notes = append(s.notes, "the bucket's record of revocations is unreadable, so repeat them")
	case err != nil:
		return fmt.Errorf("read the revocations: %w", err)
	case rights.Version > s.rights.Version:
		s.rights = rights
		_, err = rand.Read(s.freshSecret[:]) // here, because Merge is deterministic
		return err
	}
	return nil
}

// repeatRevocations removes the rights from st whose revocation the survivor has missed.
func (m *merger) repeatRevocations(st *root.State) error {
	if m.rights.Version <= st.Access.Version() {
		return nil
	}
	next, changed, err := m.rights.Restrict(st.Access, m.freshSecret)
	if err != nil {
		return fmt.Errorf("repeat the revocations: %w", err)
	}
	m.notef("this broker has missed changes to access control. Revocations and a stricter mode are kept, but new " +
		"users, credentials, grants and ALLOW ACLs are lost, and deleted DENY ACLs return. " +
		"If no admin can sign in, set admin_keys")
	if len(changed) > 0 {
		m.notef("these users are deleted, or lose credentials, grants or ACLs: %s", listSome(changed))
	}
	st.Access = next
	return nil
}
