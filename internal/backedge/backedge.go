// Package backedge breaks cycles between services.
//
// A service normally gets its collaborators when it is constructed. If two services call each
// other, one of them has to be constructed first. Its calls to the other are a back edge in the
// order of construction, and go through a Ref:
//
//	var auditor backedge.Ref[audit.Service]
//	b := buckets.New(buckets.Deps{OnError: func(err error) { auditor.Get().Handle(err) }})
//	a := audit.New(audit.Deps{Buckets: b})
//	auditor.Bind(a)
package backedge

import (
	"fmt"
	"sync/atomic"
)

// Ref refers to a service that is constructed after its callers. The zero value is unbound. A Ref
// is safe for concurrent use, and must not be copied.
type Ref[T any] struct{ target atomic.Pointer[T] }

// Bind makes the service available. It panics if target is nil, or if the Ref is already bound.
func (r *Ref[T]) Bind(target *T) {
	if target == nil {
		panic(fmt.Sprintf("the back edge to %T is bound to nil", target))
	}
	if !r.target.CompareAndSwap(nil, target) {
		panic(fmt.Sprintf("the back edge to %T is bound twice", target))
	}
}

// Get returns the service. It is for callers that cannot run before Bind. An earlier call is a bug
// in the order of startup, so Get panics with the type of the missing service.
func (r *Ref[T]) Get() *T {
	target := r.target.Load()
	if target == nil {
		panic(fmt.Sprintf("the back edge to %T is used before it is bound", target))
	}
	return target
}

// Lookup returns the service, or false before Bind. It is for callers that already run during
// startup, and can do without the service.
func (r *Ref[T]) Lookup() (_ *T, bound bool) {
	target := r.target.Load()
	return target, target != nil
}
