// Package lru provides a map that orders its entries by their last use. It has no size limit: the
// caller decides when to evict, because the caches differ in what an entry costs and in what must
// happen when one is removed.
package lru

import (
	"container/list"
	"iter"
)

// Map is ready to use as a zero value, and is not safe for concurrent use. Methods that return a
// value return the zero value if there is no such entry.
type Map[K comparable, V any] struct {
	byKey map[K]*list.Element
	order list.List // of entry, newest first
}

type entry[K comparable, V any] struct {
	key   K
	value V
}

// Len returns the number of entries.
func (m *Map[K, V]) Len() int { return len(m.byKey) }

// Get returns the value of a key, and makes its entry the newest.
func (m *Map[K, V]) Get(key K) V {
	e := m.byKey[key]
	if e != nil {
		m.order.MoveToFront(e)
	}
	return m.valueOf(e)
}

// Peek is like Get, but does not change the order.
func (m *Map[K, V]) Peek(key K) V { return m.valueOf(m.byKey[key]) }

// Oldest returns the value of the least recently used entry.
func (m *Map[K, V]) Oldest() V { return m.valueOf(m.order.Back()) }

// Put adds or replaces an entry, and makes it the newest.
func (m *Map[K, V]) Put(key K, value V) {
	if m.byKey == nil {
		m.byKey = map[K]*list.Element{}
	}
	m.Remove(key)
	m.byKey[key] = m.order.PushFront(entry[K, V]{key, value})
}

// Remove removes the entry of a key, and returns its value.
func (m *Map[K, V]) Remove(key K) V { return m.remove(m.byKey[key]) }

// RemoveOldest removes the least recently used entry, and returns its value.
func (m *Map[K, V]) RemoveOldest() V { return m.remove(m.order.Back()) }

// Values iterates from the oldest entry to the newest. The loop may remove the current entry, but
// must make no other change.
func (m *Map[K, V]) Values() iter.Seq[V] {
	return func(yield func(V) bool) {
		for e := m.order.Back(); e != nil; {
			newer := e.Prev()
			if !yield(m.valueOf(e)) {
				return
			}
			e = newer
		}
	}
}

func (m *Map[K, V]) remove(e *list.Element) V {
	if e != nil {
		delete(m.byKey, m.order.Remove(e).(entry[K, V]).key)
	}
	return m.valueOf(e)
}

func (*Map[K, V]) valueOf(e *list.Element) (value V) {
	if e != nil {
		value = e.Value.(entry[K, V]).value
	}
	return value
}
