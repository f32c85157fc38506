package keyforms

import (
	"cmp"
	"slices"
	"strings"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/avro"
)

func (k *Resolver) isOtherType(a, b string) bool {
	return a != "" && b != "" && k.findLatestName(a) != k.findLatestName(b)
}

// selectType returns the key's type, or "" while that is open.
func (k *Resolver) selectType() string {
	if len(k.types) == 1 {
		return k.types[0]
	}
	return k.query.Type
}

// dropDeletedTypes removes the forms of types that have only tombstones, if one type has values. It
// is for reads only.
func (k *Resolver) dropDeletedTypes(forms []form) []form {
	if len(k.types) != 1 {
		return forms
	}
	return slices.DeleteFunc(forms, func(f form) bool { return !f.HasValue && k.isOtherType(f.typeName, k.types[0]) })
}

// noteDeletedTypes makes checkOneType count the types that have only tombstones. Otherwise,
// repeating the deletion of user 1 would delete order 1.
func (k *Resolver) noteDeletedTypes(forms []form) {
	for _, f := range forms {
		k.noteType(f.typeName)
	}
}

func (k *Resolver) noteType(name string) {
	name = k.findLatestName(name)
	if i, isKnown := slices.BinarySearch(k.types, name); !isKnown && name != "" {
		k.types = slices.Insert(k.types, i, name)
	}
}

// findLatestName follows the renaming of a type. The only types of the versions are one type,
// unless another version has both.
func (k *Resolver) findLatestName(name string) string {
	latest, isOnlyType := "", false
	for _, v := range k.versions {
		only := schema.NameType(v.Schema, nil)
		latest = cmp.Or(latest, only)
		isOnlyType = isOnlyType || (only == name && name != "")
	}
	hasBoth := func(v version) bool {
		names := avro.ListTypes(v.Schema)
		return slices.Contains(names, name) && slices.Contains(names, latest)
	}
	if isOnlyType && !slices.ContainsFunc(k.versions, hasBoth) {
		return latest
	}
	return name
}

// checkOneType fails if the key was found in several types so far.
func (k *Resolver) checkOneType() error {
	if len(k.types) < 2 {
		return nil
	}
	return refuse(v1.KeyProblem_SEVERAL_TYPES, "keys of several types have this value (%.500s): set key_type",
		strings.Join(k.types, ", "))
}
