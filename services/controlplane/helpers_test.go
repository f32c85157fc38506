package controlplane

import (
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// VnodeFor returns the vnode that owns a topic's name by the recorded ring; false before the ring
// is known.
func (c *ControlPlane) VnodeFor(name string) (uint32, bool) {
	r := c.routes.Load().find(name)
	if r == nil {
		return 0, false
	}
	return r.vnode, true
}

// Ring is the recorded ring as last applied here. The value is shared: do not write to it.
func (c *ControlPlane) Ring() root.Ring { return c.root.state.Load().Ring }

// Cluster is the cluster's id and its level as last applied here.
func (c *ControlPlane) Cluster() (storage.ClusterID, storage.Level) {
	st := c.root.state.Load()
	return st.Cluster, st.Level
}
