package context

import _ "unsafe" // for go:linkname

// exactWait, if not nil, is called before a goroutine waits for a context or derives another from
// it. Package e2e/sim/world sets it.
//
//go:linkname exactWait
var exactWait func()
