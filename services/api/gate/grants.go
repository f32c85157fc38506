package gate

import (
	"fmt"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/storage"
)

// patternLists returns the lists of a message, indexed by action. Other actions have nil.
func patternLists(m *v1.Grants) []*[]string {
	return []*[]string{
		access.Write: &m.Write, access.Read: &m.Read, access.Consume: &m.Consume, access.Manage: &m.Manage,
		access.Policy: &m.Policy, access.Group: &m.Group, access.Transaction: &m.Transaction,
		access.Subject: &m.Subject,
	}
}

// ParseGrants converts the grants of a request. Errors: storage.ErrInvalid, storage.ErrTooLarge.
func ParseGrants(m *v1.Grants) (out access.Grants, _ error) {
	if m == nil {
		return nil, nil
	}
	for i, patterns := range patternLists(m) {
		if patterns == nil {
			continue
		}
		if len(out)+len(*patterns) > access.MaxGrants {
			return nil, fmt.Errorf("at most %d grants are allowed: use prefixes such as shop.*: %w",
				access.MaxGrants, storage.ErrTooLarge)
		}
		for _, pattern := range *patterns {
			g, err := access.ParseGrant(access.Action(i), pattern)
			if err != nil {
				return nil, err
			}
			out = append(out, g)
		}
	}
	switch role := m.GetCluster(); {
	case role < 0 || role > v1.ClusterRole_ADMIN:
		return nil, fmt.Errorf("cluster role %d: want VIEW, OPERATE or ADMIN: %w", role, storage.ErrInvalid)
	case role >= v1.ClusterRole_VIEW:
		out = append(out, access.Grant{Action: access.View + access.Action(role-v1.ClusterRole_VIEW)})
	}
	return out, nil
}

// GrantsToProto is the inverse of ParseGrants. Of several cluster roles it keeps the highest.
func GrantsToProto(grants access.Grants) *v1.Grants {
	m := &v1.Grants{}
	for _, g := range grants {
		if g.Action.OnCluster() {
			m.Cluster = max(m.Cluster, v1.ClusterRole_VIEW+v1.ClusterRole(g.Action-access.View))
		} else {
			patterns := patternLists(m)[g.Action]
			*patterns = append(*patterns, g.Pattern())
		}
	}
	return m
}
