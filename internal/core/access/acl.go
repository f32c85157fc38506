package access

import (
	"cmp"
	"fmt"
	"slices"
	"sort"
	"strings"
	"unicode/utf8"

	"github.com/malachilog/malachi/storage"
)

// Limits of ACLs, which are frozen with feature level 21.
const (
	MaxACLs    = 4096 // of one principal
	MaxACLName = 1024 // bytes of a resource's name
)

// Names that have a meaning in Kafka.
const (
	// PrincipalPrefix precedes the name of a user, or the subject of a certificate.
	PrincipalPrefix = "User:"
	// Everyone is the principal of all users. In a DENY ACL, it includes anonymous callers.
	Everyone = PrincipalPrefix + wildcard
	// ClusterName is the only name of ResourceCluster.
	ClusterName = "kafka-cluster"

	anonymousPrincipal = "ANONYMOUS"
	wildcard           = "*"
)

// Resource is the kind of name that an ACL applies to. The values are Kafka's. They are stored and
// must not change.
type Resource uint8

// Resources.
const (
	ResourceTopic Resource = iota + 2
	ResourceGroup
	ResourceCluster
	ResourceTransactionalID
)

func (r Resource) isKnown() bool { return r >= ResourceTopic && r <= ResourceTransactionalID }

// String returns the name of the resource in a sentence.
func (r Resource) String() string {
	if !r.isKnown() {
		return "unknown"
	}
	return [...]string{"topic", "group", "cluster", "transactional ID"}[r-ResourceTopic]
}

// Operation is what an ACL allows or denies. The values are Kafka's. They are stored and must not
// change.
type Operation uint8

// Operations.
const (
	OpAll Operation = iota + 2
	OpRead
	OpWrite
	OpCreate
	OpDelete
	OpAlter
	OpDescribe
	OpClusterAction
	OpDescribeConfigs
	OpAlterConfigs
	OpIdempotentWrite
)

func (o Operation) isKnown() bool { return o >= OpAll && o <= OpIdempotentWrite }

// String returns the name of the operation in Kafka.
func (o Operation) String() string {
	if !o.isKnown() {
		return "unknown"
	}
	return [...]string{
		"ALL", "READ", "WRITE", "CREATE", "DELETE", "ALTER", "DESCRIBE", "CLUSTER_ACTION", "DESCRIBE_CONFIGS",
		"ALTER_CONFIGS", "IDEMPOTENT_WRITE",
	}[o-OpAll]
}

// includes follows Kafka's authorizer.
func (o Operation) includes(other Operation) bool {
	switch {
	case o == other, o == OpAll:
		return true
	case other == OpDescribe:
		return o == OpRead || o == OpWrite || o == OpDelete || o == OpAlter
	}
	return o == OpAlterConfigs && other == OpDescribeConfigs
}

// ACL allows or denies a principal one operation from any host, as in Kafka. It is stored apart
// from the users, so tools can declare ACLs, users and credentials in any order.
type ACL struct {
	Principal string // with PrincipalPrefix
	Resource  Resource
	Prefixed  bool
	Name      string // without escapes; "*" stands for all names unless it is a prefix
	Operation Operation
	Deny      bool
}

// appliesTo reports whether the ACL decides an operation. As in Kafka, allowing READ also allows
// DESCRIBE, but denying READ does not deny DESCRIBE.
func (a ACL) appliesTo(o Operation) bool {
	if a.Deny {
		return a.Operation == o || a.Operation == OpAll
	}
	return a.Operation.includes(o)
}

// withoutWildcard writes all names as the empty prefix, because a group can be named "*".
func (a ACL) withoutWildcard() ACL {
	if !a.Prefixed && a.Name == wildcard {
		a.Prefixed, a.Name = true, ""
	}
	return a
}

// overlaps reports whether both ACLs decide some operation on some name.
func (a ACL) overlaps(b ACL) bool {
	a, b = a.withoutWildcard(), b.withoutWildcard()
	shareName := a.Name == b.Name || (a.Prefixed && strings.HasPrefix(b.Name, a.Name)) ||
		(b.Prefixed && strings.HasPrefix(a.Name, b.Name))
	return a.Resource == b.Resource && shareName && (a.appliesTo(b.Operation) || b.appliesTo(a.Operation))
}

// PrincipalOf returns the principal of a user.
func PrincipalOf(user string) string { return PrincipalPrefix + namePrincipal(user) }

// namePrincipal is PrincipalOf without the prefix.
func namePrincipal(user string) string {
	if user == Anonymous {
		return anonymousPrincipal
	}
	return user
}

// Validate refuses an ACL that cannot be honored. Errors: storage.ErrInvalid.
func (a ACL) Validate() error {
	name, isUser := strings.CutPrefix(a.Principal, PrincipalPrefix)
	isSubject := func() bool { return validateSubject(name) == nil && Redact(name) == name }
	switch {
	case !isUser:
		return invalid("principal %s: want %sNAME; for a group of people, create a user with --oidc",
			Quote(a.Principal), PrincipalPrefix)
	case name == Anonymous: // in Kafka, it is an ordinary user
		return invalid("principal %s: no client can sign in with this name: for callers without a credential, use %s",
			a.Principal, PrincipalOf(Anonymous))
	case name != wildcard && !isUserName(name) && !isSubject():
		return invalid("principal %s: want a user name of at most %d printable ASCII characters, or the subject of "+
			"a certificate, such as %sCN=billing,O=Acme", Quote(a.Principal), MaxUserName, PrincipalPrefix)
	case !a.Resource.isKnown():
		return invalid("resource type %d: Malachi has ACLs for topics, groups, transactional IDs and the cluster",
			a.Resource)
	case !a.Operation.isKnown():
		return invalid("operation %d: want one of ALL, READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE, CLUSTER_ACTION, "+
			"DESCRIBE_CONFIGS, ALTER_CONFIGS and IDEMPOTENT_WRITE", a.Operation)
	case a.Resource == ResourceCluster && a.Name != ClusterName:
		return invalid("cluster %s: the name of the cluster in an ACL is %s", Quote(a.Name), ClusterName)
	case a.Name == "" || len(a.Name) > MaxACLName || !utf8.ValidString(a.Name) || Redact(a.Name) != a.Name:
		return invalid("%s %s: want a name of 1 to %d bytes of UTF-8 that contains no credential",
			a.Resource, Quote(a.Name), MaxACLName)
	}
	return nil
}

// String describes the operation and the resource, as in `READ on the topic "orders"`.
func (a ACL) String() string {
	switch {
	case a.Resource == ResourceCluster:
		return fmt.Sprintf("%s on the cluster", a.Operation)
	case a.Prefixed && a.Name == "":
		return fmt.Sprintf("%s on every %s", a.Operation, a.Resource)
	case a.Prefixed:
		return fmt.Sprintf("%s on the %s prefix %s", a.Operation, a.Resource, Quote(a.Name))
	}
	return fmt.Sprintf("%s on the %s %s", a.Operation, a.Resource, Quote(a.Name))
}

// size is what the ACL counts against MaxStateBytes.
func (a ACL) size() int { return len(a.Principal) + len(a.Name) + entryOverhead }

func compareACLs(a, b ACL) int {
	return cmp.Or(strings.Compare(a.Principal, b.Principal), compareFlags(a.Deny, b.Deny), compareResources(a, b),
		cmp.Compare(a.Operation, b.Operation))
}

// compareResources puts the literal names of a resource before its prefixes.
func compareResources(a, b ACL) int {
	return cmp.Or(cmp.Compare(a.Resource, b.Resource), compareFlags(a.Prefixed, b.Prefixed),
		strings.Compare(a.Name, b.Name))
}

// compareFlags puts false before true.
func compareFlags(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return 1
	}
	return -1
}

// ACLs is a sorted set of valid ACLs. Those of a State must not be modified.
type ACLs []ACL

// SortACLs returns a sorted copy without duplicates.
func SortACLs(all []ACL) ACLs {
	return slices.Compact(slices.SortedFunc(slices.Values(all), compareACLs))
}

// Has reports whether the set has exactly this ACL.
func (as ACLs) Has(a ACL) bool {
	_, found := slices.BinarySearchFunc(as, a, compareACLs)
	return found
}

// Denying returns a copy of the DENY ACLs.
func (as ACLs) Denying() (out ACLs) {
	for _, a := range as {
		if a.Deny {
			out = append(out, a)
		}
	}
	return out
}

// After returns the ACLs that sort after a.
func (as ACLs) After(a ACL) ACLs {
	return as[sort.Search(len(as), func(i int) bool { return compareACLs(as[i], a) > 0 }):]
}

// Of returns the ACLs of a principal.
func (as ACLs) Of(principal string) ACLs {
	name, isUser := strings.CutPrefix(principal, PrincipalPrefix)
	if !isUser {
		return nil
	}
	return as.ofName(name)
}

// ofName is Of without the prefix, which every call would otherwise have to add.
func (as ACLs) ofName(name string) ACLs {
	nameAt := func(i int) string { return as[i].Principal[len(PrincipalPrefix):] }
	first := sort.Search(len(as), func(i int) bool { return nameAt(i) >= name })
	end := sort.Search(len(as), func(i int) bool { return nameAt(i) > name })
	return as[first:end:end]
}

// split separates the ALLOW and DENY ACLs of one principal.
func (as ACLs) split() (allowed, denied ACLs) {
	i := sort.Search(len(as), func(i int) bool { return as[i].Deny })
	return as[:i:i], as[i:]
}

// seek returns one result of split from a resource's name on.
func (as ACLs) seek(from ACL) ACLs {
	i, _ := slices.BinarySearchFunc(as, from, compareResources)
	return as[i:]
}

// find searches one result of split for an ACL that decides the wanted operation on all the wanted
// names, which have no wildcard. It returns nil if there is none.
func (as ACLs) find(wanted ACL) *ACL {
	found := as.findLiteral(wanted.Resource, wildcard, wanted.Operation)
	if found == nil && !wanted.Prefixed {
		found = as.findLiteral(wanted.Resource, wanted.Name, wanted.Operation)
	}
	if found != nil {
		return found
	}
	prefixes := as.seek(ACL{Resource: wanted.Resource, Prefixed: true})
	for i, a := range prefixes {
		if a.Resource != wanted.Resource || a.Name > wanted.Name { // a prefix sorts before its names
			break
		}
		if strings.HasPrefix(wanted.Name, a.Name) && a.appliesTo(wanted.Operation) {
			return &prefixes[i]
		}
	}
	return nil
}

func (as ACLs) findLiteral(r Resource, name string, o Operation) *ACL {
	literals := as.seek(ACL{Resource: r, Name: name})
	for i, a := range literals {
		if a.Resource != r || a.Prefixed || a.Name != name {
			break
		}
		if a.appliesTo(o) {
			return &literals[i]
		}
	}
	return nil
}

// ACLs returns all ACLs of the cluster.
func (s *State) ACLs() ACLs { return s.acls }

// ACLsOf returns the ACLs of a user's name and of its certificates.
func (s *State) ACLsOf(u *User) ACLs {
	all := slices.Clone(s.acls.ofName(namePrincipal(u.Name)))
	for _, subject := range u.Certificates {
		all = append(all, s.acls.ofName(subject)...)
	}
	return SortACLs(all)
}

// changeACLs deletes and then creates ACLs in an unpublished state.
func (s *State) changeACLs(create, remove []ACL) error {
	if len(create)+len(remove) == 0 {
		return nil
	}
	removed := SortACLs(remove)
	next := make(ACLs, 0, len(s.acls)+len(create)) // older states share the slice
	for _, a := range s.acls {
		if removed.Has(a) {
			s.bytes -= a.size()
		} else {
			next = append(next, a)
		}
	}
	added := slices.DeleteFunc(SortACLs(create), next.Has)
	for _, a := range added {
		if err := a.Validate(); err != nil {
			return err
		}
		s.bytes += a.size()
	}
	s.acls = append(next, added...)
	slices.SortFunc(s.acls, compareACLs)
	if s.bytes > MaxStateBytes {
		return fmt.Errorf("the users and ACLs of a cluster have at most %d MiB: delete some, or use prefixes: %w",
			MaxStateBytes>>20, storage.ErrTooLarge)
	}
	for _, a := range added {
		if n := len(s.acls.Of(a.Principal)); n > MaxACLs {
			return fmt.Errorf("%s would have %d ACLs, but at most %d are allowed: use prefixes: %w",
				a.Principal, n, MaxACLs, storage.ErrTooLarge)
		}
	}
	return nil
}
