package access

import "slices"

// aclRights has the ACLs that apply to one caller.
type aclRights struct {
	// own has the ALLOW ACLs of each of the caller's principals that has any. As in Kafka, the ACLs
	// of different principals do not combine, except with those of everyone.
	own      []ACLs
	everyone ACLs
	// denied has the DENY ACLs of each principal that has any. Each limits all the caller's rights.
	denied []ACLs
}

// findACLs returns the ACLs of a caller's users. A certificate's subject is a principal only for
// the caller that has presented it.
func (s *State) findACLs(c Caller) (r aclRights) {
	// An OIDC token without a user proves little, because a public issuer gives one to anybody.
	if len(c.Users) == 0 {
		return r
	}
	add := func(name string) {
		allowed, denied := s.acls.ofName(name).split()
		if len(denied) > 0 {
			r.denied = append(r.denied, denied)
		}
		if name == wildcard {
			r.everyone = allowed
		} else if len(allowed) > 0 {
			r.own = append(r.own, allowed)
		}
	}
	for _, u := range c.Users {
		add(namePrincipal(u.Name))
	}
	if c.Kind == ByCertificate {
		add(c.Subject)
	}
	add(wildcard)
	if c.Kind == 0 {
		r.everyone = nil
	}
	// Like Kafka's super users, admins cannot be locked out. A token with only some of an admin's
	// rights is for somebody else, such as a browser.
	if len(r.denied) > 0 && c.grantsMeet(toAdminister) && !c.isNarrowed() {
		r.denied = nil
	}
	return r
}

// Allow reports whether the ACLs give any credential of a user a main use of a grant, on all the
// grant's names.
func (as ACLs) Allow(u *User, g Grant) bool {
	n := g.Need()
	if !slices.ContainsFunc(n.Actions, Action.IsOfACLs) {
		n.Actions = n.listEffects()
	}
	proofs := []*Proof{{Kind: ByKey}}
	if u.Name == Anonymous {
		proofs = []*Proof{{}}
	}
	for _, subject := range u.Certificates {
		proofs = append(proofs, &Proof{Kind: ByCertificate, Subject: subject})
	}
	s := State{acls: as}
	return slices.ContainsFunc(proofs, func(p *Proof) bool {
		return s.findACLs(Caller{Proof: p, Users: []*User{u}}).meet(n)
	})
}

// meet reports whether the ACLs allow any action of a need.
func (r aclRights) meet(n Need) bool {
	if n.GrantsOnly || len(r.own)+len(r.everyone) == 0 {
		return false
	}
	for _, action := range n.Actions {
		if !action.IsOfACLs() {
			continue
		}
		meetAll := func(own ACLs) bool { return r.meetAll(own, terms[action], n) }
		if slices.ContainsFunc(r.own, meetAll) || meetAll(nil) {
			return true
		}
	}
	return false
}

// meetAll reports whether the ALLOW ACLs of one principal and of everyone meet all terms.
func (r aclRights) meetAll(own ACLs, all []term, n Need) bool {
	for _, t := range all {
		isMet := r.meetTerm(own, t, n) || r.meetTerm(r.everyone, t, n)
		if !isMet {
			return false
		}
	}
	return true
}

func (r aclRights) meetTerm(allowed ACLs, t term, n Need) bool {
	if !t.isOnAnyName(n) {
		wanted := t.narrowest(n)
		return allowed.find(wanted) != nil && r.findDeny(wanted) == nil
	}
	for _, a := range allowed.seek(ACL{Resource: t.resource}) {
		if a.Resource != t.resource {
			break
		}
		wanted := a.withoutWildcard()
		wanted.Operation = t.operation
		if a.appliesTo(t.operation) && r.findDeny(wanted) == nil {
			return true
		}
	}
	return false
}

// findDeny returns an ACL that denies the wanted operation on all the wanted names, or nil.
func (r aclRights) findDeny(wanted ACL) *ACL {
	for _, denied := range r.denied {
		if a := denied.find(wanted); a != nil {
			return a
		}
	}
	return nil
}

// findLimit returns a DENY ACL that keeps every grant from meeting a need, or nil.
func (r aclRights) findLimit(n Need) *ACL {
	if len(r.denied) == 0 {
		return nil
	}
	if n.AnyGroup {
		n.Group = wildcard
	}
	for _, action := range n.listEffects() {
		for _, t := range terms[action] {
			if a := r.findDeny(t.narrowest(n)); a != nil {
				return a
			}
		}
	}
	return nil
}
