package window

// prefixTree is a node of a radix tree of the prefixes that feeds follow. A search takes time in
// proportion to the key's length, however many prefixes there are. The zero value is an empty tree.
type prefixTree struct {
	path     string // the start of every prefix in this subtree
	isMember bool   // path itself is a prefix
	// children is indexed by the byte after path. Apart from the root, a node that is not a member
	// has at least two children.
	children map[byte]*prefixTree
}

// add adds a prefix that starts with t.path.
func (t *prefixTree) add(prefix string) {
	for len(t.path) < len(prefix) {
		child := t.children[prefix[len(t.path)]]
		if child == nil {
			child = &prefixTree{path: prefix}
		}
		shared := len(t.path)
		for shared < min(len(prefix), len(child.path)) && prefix[shared] == child.path[shared] {
			shared++
		}
		if shared < len(child.path) {
			fork := &prefixTree{path: prefix[:shared]}
			fork.setChild(child)
			child = fork
		}
		t.setChild(child)
		t = child
	}
	t.isMember = true
}

func (t *prefixTree) setChild(child *prefixTree) {
	if t.children == nil {
		t.children = map[byte]*prefixTree{}
	}
	t.children[child.path[len(t.path)]] = child
}

// remove removes a member, and the nodes that are then unnecessary.
func (t *prefixTree) remove(prefix string) {
	if len(t.path) == len(prefix) {
		t.isMember = false
		return
	}
	next := prefix[len(t.path)]
	child := t.children[next]
	child.remove(prefix)
	if !child.isMember && len(child.children) < 2 {
		delete(t.children, next)
		for _, only := range child.children {
			t.setChild(only)
		}
	}
}

// findMatches returns the members with which a key starts, shortest first.
func (t *prefixTree) findMatches(key []byte) (found []string) {
	for compared := 0; t != nil; t = t.children[key[compared]] {
		if len(t.path) > len(key) || t.path[compared:] != string(key[compared:len(t.path)]) {
			break
		}
		if t.isMember {
			found = append(found, t.path)
		}
		if compared = len(t.path); compared == len(key) {
			break
		}
	}
	return found
}
