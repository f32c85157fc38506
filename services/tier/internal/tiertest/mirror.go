package tiertest

import (
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// CachedGroup implements tier.ControlPlane.
func (w *World) CachedGroup(id metadata.GroupID) *group.Group { return w.View().Group(id) }
