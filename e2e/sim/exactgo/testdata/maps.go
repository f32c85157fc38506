package maps

import "internal/abi"

// hideAddress keeps addresses from deciding the order of a map. It keeps only the bits that choose
// no slot, so such a map fills one table from its start, and holds at most 7,168 keys.
func hideAddress(typ *abi.MapType, hash uintptr) uintptr {
	if hasAddress(typ.Key) {
		return h2(hash)
	}
	return hash
}

func hasAddress(t *abi.Type) bool {
	switch t.Kind() {
	case abi.Pointer, abi.UnsafePointer, abi.Chan, abi.Interface:
		return true
	case abi.Struct:
		for i := 0; t.Pointers() && i < len(t.StructType().Fields); i++ {
			if hasAddress(t.StructType().Fields[i].Typ) {
				return true
			}
		}
	}
	return false
}
