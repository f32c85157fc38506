package bootstrap

import (
	"crypto/rand"
	"encoding/hex"
	"fmt"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
)

// ParseClusterID parses the cluster id of a marker. A malformed id is storage.ErrDataDirRefused.
func ParseClusterID(text string) (id storage.ClusterID, err error) {
	raw, err := hex.DecodeString(text)
	if err != nil || len(raw) != len(id) {
		return id, fmt.Errorf("cluster id %.40q: %w", text, storage.ErrDataDirRefused)
	}
	copy(id[:], raw)
	return id, nil
}

// marker implements discovery.Marker on the data directory.
type marker struct{ dir *datadir.Dir }

// Cluster returns the durable cluster id, or zero.
func (m marker) Cluster() storage.ClusterID {
	id, err := ParseClusterID(m.dir.Marker().Cluster)
	if err != nil {
		return storage.ClusterID{}
	}
	return id
}

// Bootstrap generates a cluster id and makes it durable.
func (m marker) Bootstrap() (storage.ClusterID, error) {
	var id storage.ClusterID
	if _, err := rand.Read(id[:]); err != nil {
		return id, err
	}
	return id, m.setCluster(id, true)
}

// Join makes the cluster durable.
func (m marker) Join(id storage.ClusterID) error { return m.setCluster(id, false) }

func (m marker) setCluster(id storage.ClusterID, bootstrapping bool) error {
	_, err := m.dir.Update(func(m *datadir.Marker) {
		m.Cluster = id.String()
		m.Founding = bootstrapping
		m.Joining = !bootstrapping
	})
	return err
}
