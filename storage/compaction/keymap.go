package compaction

import (
	"crypto/sha256"
	"encoding/binary"
	"math"
	"math/bits"
)

// A slot holds 95 bits of a key's salted SHA-256, tombstoneBit, a number that is 0 if the slot is
// free, and the size of the numbered record. Writers do not know the salt, so they cannot make keys
// collide. The chance that one of a billion records collides with one of 10 million keys is below
// 10^-12.
const (
	slotBytes = 17
	sumBytes  = 12
	saltBytes = 16
	// tombstoneBit, in the last byte of the sum, means that the numbered record is a tombstone.
	tombstoneBit = 1
)

// MapBytes returns the memory that a Pass needs for a number of keys.
func MapBytes(keys uint64) uint64 { return (keys/7 + 1) * 8 * slotBytes }

// keyMap is a hash table with linear probing, which is at most seven eighths full. A key can have
// several numbers.
type keyMap struct {
	slots  []byte
	used   int
	salted []byte // the salt, followed by the last key
}

// put gives a key a number, which must not be 0, in place of the first that it replaces. It reports
// false if there is no room.
func (m *keyMap) put(key []byte, n uint32, bytes float64, replaces func(uint32) bool) bool {
	slot, sum := m.findSlot(key, replaces, tombstoneBit)
	if numberIn(slot) == 0 {
		if m.used == len(m.slots)/slotBytes/8*7 {
			return false
		}
		m.used++
	}
	copy(slot, sum[:])
	binary.LittleEndian.PutUint32(slot[sumBytes:], n)
	slot[slotBytes-1] = encodeSize(bytes)
	return true
}

// contains reports whether a key has a number that matches.
func (m *keyMap) contains(key []byte, matches func(uint32) bool) bool {
	if m.used == 0 {
		return false
	}
	slot, _ := m.findSlot(key, matches, tombstoneBit)
	return numberIn(slot) != 0
}

// markTombstone notes that a number of a key, if it has it, is that of a tombstone.
func (m *keyMap) markTombstone(key []byte, n uint32) {
	if slot, _ := m.findSlot(key, func(other uint32) bool { return other == n }, 0); numberIn(slot) != 0 {
		slot[sumBytes-1] |= tombstoneBit
	}
}

// containsValue is contains without the tombstones.
func (m *keyMap) containsValue(key []byte, matches func(uint32) bool) bool {
	slot, _ := m.findSlot(key, matches, 0)
	return numberIn(slot) != 0
}

// findSlot passes over tombstones, unless ignored is tombstoneBit.
func (m *keyMap) findSlot(key []byte, matches func(uint32) bool, ignored byte) ([]byte, [sumBytes]byte) {
	m.salted = append(m.salted[:saltBytes], key...)
	digest := sha256.Sum256(m.salted)
	digest[sumBytes-1] &^= tombstoneBit
	sum := [sumBytes]byte(digest[:])
	return m.probe(sum, matches, ignored), sum
}

// isSuperseded reports whether the key of a used slot also has a higher number that matches.
func (m *keyMap) isSuperseded(slot []byte, matches func(uint32) bool) bool {
	sum := [sumBytes]byte(slot)
	sum[sumBytes-1] &^= tombstoneBit
	return numberIn(m.probe(sum, func(n uint32) bool { return n > numberIn(slot) && matches(n) }, tombstoneBit)) != 0
}

func (m *keyMap) probe(sum [sumBytes]byte, matches func(uint32) bool, ignored byte) []byte {
	count := uint64(len(m.slots) / slotBytes)
	for i, _ := bits.Mul64(binary.LittleEndian.Uint64(sum[:]), count); ; i++ {
		if i == count {
			i = 0
		}
		slot := m.slots[i*slotBytes:][:slotBytes]
		stored := [sumBytes]byte(slot)
		stored[sumBytes-1] &^= ignored
		if n := numberIn(slot); n == 0 || (stored == sum && matches(n)) {
			return slot
		}
	}
}

func numberIn(slot []byte) uint32 { return binary.LittleEndian.Uint32(slot[sumBytes:]) }

// A size is stored as the exponent and the first three fraction bits of a float32, which is
// accurate to 7%.
const sizeShift, sizeOfOne = 20, 127 << 3

func encodeSize(bytes float64) byte {
	return byte(min(math.Float32bits(float32(max(bytes, 1)))>>sizeShift-sizeOfOne, math.MaxUint8))
}

func sizeIn(slot []byte) float64 {
	return float64(math.Float32frombits((uint32(slot[slotBytes-1])+sizeOfOne)<<sizeShift | 1<<(sizeShift-1)))
}
