// Package panics catches a panic together with its stack, so that another goroutine can raise it
// again or a supervisor can report it. It also decides which panics must end the process.
package panics

import (
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
	"strings"
)

const module = "github.com/malachilog/malachi/"

// ListCritical returns the packages that cannot continue after a panic. Their memory mirrors what
// is durable or acknowledged, and only the recovery at startup can make the two agree again.
func ListCritical() []string {
	return []string{
		"storage/journal", "storage/rangelog", "storage/rangelog/reader", "storage/vfs", "storage/vfs/openfiles",
		"services/segments/replica", "services/segments/replica/wire",
		"services/controlplane/raft", "services/controlplane/raft/rafttransport",
		"services/controlplane/raft/diskreserve",
	}
}

// Panic is a panic that was caught. Its text can contain record data, so it is only for logs.
type Panic struct {
	Value string
	Stack string // of the goroutine in which the panic began
}

// Error returns the value and the stack.
func (p *Panic) Error() string { return p.Value + "\n" + p.Stack }

// Catch calls f, and returns its panic or nil. It does not stop a panic that has interrupted a
// function of a critical package.
func Catch(f func()) (caught *Panic) {
	defer func() {
		value := recover()
		if value == nil {
			return
		}
		// A deferred function runs on top of the frames that panicked, so the stack includes them.
		stack := string(debug.Stack())
		caught, _ = value.(*Panic)
		if caught == nil {
			caught = &Panic{Value: fmt.Sprint(value), Stack: stack}
		}
		// A library that passes a panic on, such as singleflight, puts its stack into the value.
		if hasCriticalFrame(stack) || hasCriticalFrame(caught.Error()) {
			panic(caught)
		}
	}()
	f()
	return nil
}

// ExitIfCritical ends the process for a panic that Catch would not stop. It is for request
// handlers, whose deferred function must call it with the result of recover, which may be nil.
func ExitIfCritical(value any) {
	if value == nil {
		return
	}
	caught := &Panic{Value: fmt.Sprint(value), Stack: string(debug.Stack())}
	if hasCriticalFrame(caught.Error()) {
		go func() { panic(caught) }() // net/http would recover it on this goroutine
		select {}
	}
}

func hasCriticalFrame(stack string) bool {
	return slices.ContainsFunc(ListCritical(), func(path string) bool {
		return strings.Contains(stack, "\n"+module+path+".")
	})
}

// AsError returns a function that calls f, and returns a panic of f as its error. The goroutine
// that receives the error must pass it to Raise.
func AsError[T any](f func() (T, error)) func() (T, error) {
	return func() (result T, err error) {
		if caught := Catch(func() { result, err = f() }); caught != nil {
			return result, caught
		}
		return result, err
	}
}

// Raise panics if err wraps a Panic.
func Raise(err error) {
	if caught, ok := errors.AsType[*Panic](err); ok {
		panic(caught)
	}
}
