package schemaclient

import (
	"fmt"
	"net/url"
	"strconv"
	"strings"
)

const schemasPath = "/schemas/ids/"

// SchemaPath returns the path of the schema with an ID. The response is a Schema.
func SchemaPath(id int32) string { return schemasPath + strconv.Itoa(int(id)) }

// IsSchemaPath reports whether a path is a result of SchemaPath.
func IsSchemaPath(path string) bool {
	id, found := strings.CutPrefix(path, schemasPath)
	return found && !strings.Contains(id, "/")
}

// UsesPath returns the path of the list of the versions that have a schema. Each element has a
// subject and a number. deleted adds the soft-deleted versions.
func UsesPath(id int32, deleted bool) string {
	return SchemaPath(id) + "/versions" + option("deleted", deleted)
}

// IDsPath returns the path of the list of the IDs that have a GUID.
func IDsPath(guid [16]byte) string {
	return fmt.Sprintf("/schemas/guids/%x-%x-%x-%x-%x/ids", guid[:4], guid[4:6], guid[6:8], guid[8:10], guid[10:])
}

// VersionPath returns the path of one version, by its number or Latest. deleted also finds a
// soft-deleted version. All has no special meaning here, because the number can come from a
// reference, and the response must never be a list.
func VersionPath(subject string, number int32, deleted bool) string {
	name := strconv.Itoa(int(number))
	if number == Latest {
		name = "latest"
	}
	return versionsPath(subject) + "/" + name + option("deleted", deleted)
}

// selectionPath returns the path of one version, or of the list of versions for All.
func selectionPath(subject string, number int32) string {
	if number == All {
		return versionsPath(subject)
	}
	return VersionPath(subject, number, false)
}

func versionsPath(subject string) string { return subjectPath(subject) + "/versions" }

func subjectPath(subject string) string { return "/subjects/" + escape(subject) }

// escape returns a subject as one segment of a path.
func escape(subject string) string {
	if subject == "." || subject == ".." {
		return strings.Repeat("%2E", len(subject))
	}
	return url.PathEscape(subject)
}

func option(name string, on bool) string {
	if on {
		return "?" + name + "=true"
	}
	return ""
}
