package holders

import (
	"slices"

	"github.com/malachilog/malachi/storage"
)

// maxStrays bounds the list of a range. More keys mean that its writers have another partitioner.
const maxStrays = 16

// knownPart is the start of a range, in which searches have listed all keys of other partitions.
type knownPart struct {
	end    storage.Offset
	strays []storage.Position
	// If there are strays, their records lie from orderlyEnd to lastStray.
	orderlyEnd, lastStray storage.Offset
}

// since empties the list once all of its records have expired or were trimmed.
func (k knownPart) since(firstVisible storage.Offset) knownPart {
	if k.lastStray < firstVisible {
		k.strays = nil
	}
	return k
}

// without returns the longest known part that has none of these keys. Two keys can have the same
// position, which only makes a search read more.
func (k knownPart) without(keys map[string]bool) knownPart {
	if len(k.strays) == 0 {
		return k
	}
	for key := range keys {
		if slices.Contains(k.strays, storage.PositionOfKey([]byte(key))) {
			return knownPart{end: k.orderlyEnd}
		}
	}
	return k
}

// addStray lists a key of the batch that follows end. It returns false if the list is full.
func (k *knownPart) addStray(key []byte, at storage.Offset) bool {
	k.lastStray = at
	position := storage.PositionOfKey(key)
	switch {
	case slices.Contains(k.strays, position):
		return true
	case len(k.strays) == maxStrays:
		return false
	case len(k.strays) == 0:
		k.orderlyEnd = k.end
	}
	k.strays = append(slices.Clip(k.strays), position) // other searches share the old list
	return true
}

func (f *Finder) loadKnown(id rangeLayout) knownPart {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.known[id]
}

func (f *Finder) storeKnown(id rangeLayout, part knownPart) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.known) >= maxCached {
		clear(f.known)
	}
	if part.end > f.known[id].end {
		f.known[id] = part
	}
}
