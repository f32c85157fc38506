package admin

import (
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/kafka"
)

// anyHost is the host of every ACL.
const anyHost = "*"

// aclFilter selects ACLs. A nil field matches all.
type aclFilter kmsg.DeleteACLsRequestFilter

// validate refuses what Kafka calls unknown elements, which a tool may have meant as ANY.
func (f aclFilter) validate() error {
	if f.ResourceType == kmsg.ACLResourceTypeUnknown || f.ResourcePatternType == kmsg.ACLResourcePatternTypeUnknown ||
		f.Operation == kmsg.ACLOperationUnknown || f.PermissionType == kmsg.ACLPermissionTypeUnknown {
		return kafka.Fail(kerr.InvalidRequest, "the filter has an UNKNOWN element: use ANY to match all")
	}
	return nil
}

func (f aclFilter) matches(a access.ACL) bool {
	is := func(filter *string, value string) bool { return filter == nil || *filter == value }
	matchesCaller := is(f.Principal, a.Principal) && is(f.Host, anyHost)
	matchesType := f.ResourceType == kmsg.ACLResourceTypeAny || f.ResourceType == kmsg.ACLResourceType(a.Resource)
	matchesResource := matchesType && f.matchesName(a)
	matchesOperation := f.Operation == kmsg.ACLOperationAny || f.Operation == kmsg.ACLOperation(a.Operation)
	matchesPermission := f.PermissionType == kmsg.ACLPermissionTypeAny || f.PermissionType == permissionOf(a)
	return matchesResource && matchesCaller && matchesOperation && matchesPermission
}

func (f aclFilter) matchesName(a access.ACL) bool {
	isNamed := f.ResourceName == nil || *f.ResourceName == a.Name
	switch {
	case f.ResourcePatternType == kmsg.ACLResourcePatternTypeAny:
		return isNamed
	case f.ResourcePatternType != kmsg.ACLResourcePatternTypeMatch:
		return isNamed && f.ResourcePatternType == patternOf(a)
	case a.Prefixed: // MATCH selects all ACLs that apply to the name
		return isNamed || strings.HasPrefix(*f.ResourceName, a.Name)
	}
	return isNamed || a.Name == "*"
}

func patternOf(a access.ACL) kmsg.ACLResourcePatternType {
	if a.Prefixed {
		return kmsg.ACLResourcePatternTypePrefixed
	}
	return kmsg.ACLResourcePatternTypeLiteral
}

func permissionOf(a access.ACL) kmsg.ACLPermissionType {
	if a.Deny {
		return kmsg.ACLPermissionTypeDeny
	}
	return kmsg.ACLPermissionTypeAllow
}
