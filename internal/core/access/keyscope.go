package access

import (
	"bytes"
	"maps"
	"slices"
)

// SubjectHeader is the record header that names who wrote a record. The broker sets it for a token
// that writes only some keys, and drops it from the records of every token.
const SubjectHeader = "malachi-subject"

// IsSubjectHeader ignores case, as some readers of headers do.
func IsSubjectHeader(name []byte) bool { return bytes.EqualFold(name, []byte(SubjectHeader)) }

// KeyLimit is one record key, or all keys with a prefix.
type KeyLimit struct {
	Key    []byte
	Prefix bool
}

// KeySet is the union of some keys and prefixes.
type KeySet []KeyLimit

// Covers reports whether a filter by a key and a key prefix can match only keys within the set.
// Either is nil if the filter does not have it.
func (s KeySet) Covers(key, prefix []byte) bool {
	return slices.ContainsFunc(s, func(l KeyLimit) bool {
		if key != nil { // even without matches, the scanned bytes would reveal another key's writes
			return bytes.Equal(key, l.Key) || (l.Prefix && bytes.HasPrefix(key, l.Key))
		}
		return l.Prefix && prefix != nil && bytes.HasPrefix(prefix, l.Key)
	})
}

// KeyScope has the record keys that a token can use in the topics of its grants.
type KeyScope struct{ Read, Write KeySet }

// The flags of a key in a token. A key that is both read and written is thus stored once.
const (
	readFlag byte = 1 << iota
	writeFlag
	prefixFlag
)

func (s *KeyScope) encode() (out [][]byte) {
	uses := map[string]byte{} // by the prefix flag and the key
	add := func(set KeySet, use byte) {
		for _, l := range set {
			kind := byte(0)
			if l.Prefix {
				kind = prefixFlag
			}
			uses[string(append([]byte{kind}, l.Key...))] |= use
		}
	}
	add(s.Read, readFlag)
	add(s.Write, writeFlag)
	for _, name := range slices.Sorted(maps.Keys(uses)) {
		entry := []byte(name)
		entry[0] |= uses[name]
		out = append(out, entry)
	}
	return out
}

// decodeKeyScope refuses an unknown flag, which could be a restriction.
func decodeKeyScope(entries [][]byte) (_ *KeyScope, ok bool) {
	s := &KeyScope{}
	for _, entry := range entries {
		if len(entry) == 0 || entry[0]&^(readFlag|writeFlag|prefixFlag) != 0 {
			return nil, false
		}
		l := KeyLimit{Key: entry[1:], Prefix: entry[0]&prefixFlag != 0}
		if entry[0]&readFlag != 0 {
			s.Read = append(s.Read, l)
		}
		if entry[0]&writeFlag != 0 {
			s.Write = append(s.Write, l)
		}
	}
	return s, true
}

// OnlyReadsKeys reports whether the credential can do nothing but read some keys.
func (p *Proof) OnlyReadsKeys() bool {
	return p.Keys != nil && !slices.ContainsFunc(p.scope, func(g Grant) bool { return g.Action != Read })
}

// WritesKeys reports whether the credential is a token that can write only some keys.
func (p *Proof) WritesKeys() bool { return p.Keys != nil && len(p.Keys.Write) > 0 }
