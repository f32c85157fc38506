package lru

import (
	"slices"
	"testing"
)

func TestEntriesAreOrderedByLastUse(t *testing.T) {
	var m Map[string, int]
	check := func(step string, got, want int, order ...int) {
		t.Helper()
		if all := slices.Collect(m.Values()); got != want || !slices.Equal(all, order) || m.Len() != len(order) {
			t.Errorf("%s: got %d and %d entries %v, want %d and %v", step, got, m.Len(), all, want, order)
		}
	}
	check("empty", m.Get("a")+m.Peek("a")+m.Oldest()+m.Remove("a")+m.RemoveOldest(), 0)
	for i, key := range []string{"a", "b", "c", "d"} {
		m.Put(key, i+1)
	}
	check("Peek", m.Peek("a"), 1, 1, 2, 3, 4)
	check("Get", m.Get("a"), 1, 2, 3, 4, 1)
	m.Put("b", 5)
	check("Put of an existing key", m.Oldest(), 3, 3, 4, 1, 5)
	check("Remove", m.Remove("d"), 4, 3, 1, 5)
	check("RemoveOldest", m.RemoveOldest(), 3, 1, 5)
	check("removed keys", m.Get("c")+m.Get("d"), 0, 1, 5)
}

func TestLoopMayRemoveTheCurrentEntry(t *testing.T) {
	var m Map[int, int]
	for i := range 5 {
		m.Put(i, i)
	}
	for v := range m.Values() {
		if v == 3 {
			break
		}
		m.Remove(v)
	}
	if got := slices.Collect(m.Values()); !slices.Equal(got, []int{3, 4}) {
		t.Errorf("got %v, want [3 4]", got)
	}
}
