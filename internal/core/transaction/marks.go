package transaction

import "slices"

// Marks has, by lane, the last commit that has stored positions in a topic. It is immutable.
type Marks []Commit

// With returns the marks after a commit has stored its positions. It reports false if that has
// happened before: a late publisher must not undo a later commit or a reset (INV-X5).
func (m Marks) With(c Commit) (_ Marks, isNew bool) {
	if int(c.Lane) < len(m) && m[c.Lane].Generation == c.Generation && m[c.Lane].Number >= c.Number {
		return m, false
	}
	next := append(slices.Clone(m), make(Marks, max(int(c.Lane)+1-len(m), 0))...)
	next[c.Lane] = c
	return next, true
}
