package window

import (
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"
)

func TestPrefixTreeAgreesWithAList(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	newWord := func() []byte {
		word := make([]byte, random.IntN(7))
		for i := range word {
			word[i] = "abc"[random.IntN(3)]
		}
		return word
	}
	for range 200 {
		var tree prefixTree
		members := map[string]bool{}
		for range 100 {
			if prefix := string(newWord()); members[prefix] {
				tree.remove(prefix)
				delete(members, prefix)
			} else {
				tree.add(prefix)
				members[prefix] = true
			}
			key := newWord()
			want := slices.DeleteFunc(slices.Sorted(maps.Keys(members)), func(prefix string) bool {
				return !strings.HasPrefix(string(key), prefix)
			})
			if got := tree.findMatches(key); !slices.Equal(got, want) {
				t.Fatalf("the key %q matches %q, want %q", key, got, want)
			}
		}
		for prefix := range members {
			tree.remove(prefix)
		}
		if len(tree.children) > 0 {
			t.Fatal("an empty tree keeps nodes")
		}
	}
}

type wakeCounter int

func (c *wakeCounter) Wake() { *c++ }

func TestWokenFeedCostsLaterRecordsNothing(t *testing.T) {
	var began time.Time
	for _, s := range []Selector{{Key: "k"}, {Key: "k", IsPrefix: true}} {
		var wakes wakeCounter
		w := NewPool(100).Open(began)
		first, ahead, last := w.Park(s, 0, &wakes), w.Park(s, 2, &wakes), w.Park(s, 0, &wakes)
		addBatches(w, 5)
		if wakes != 3 || len(w.waiters) > 0 || len(w.prefixes.children) > 0 {
			t.Errorf("%+v: after %d wakes, records are still compared with %v", s, wakes, w.waiters)
		}
		if !w.Expire(began.Add(Retention)) {
			t.Errorf("%+v: the window has expired before its feeds left", s)
		}
		if w.Leave(first, began) != 0 || w.Leave(ahead, began) != 2 || w.Leave(last, began) != 0 {
			t.Errorf("%+v: a feed has not stopped at its first record", s)
		}
		if w.Expire(began.Add(Retention)) {
			t.Errorf("%+v: the window has outlasted its feeds", s)
		}
	}
}
