package client

import (
	"context"
	"net/http"
	"testing"

	"connectrpc.com/connect/v2"
)

func TestClientKeepsItsLocalBrokerUntilThatFails(t *testing.T) {
	b := newBrokers(Config{Servers: []string{"http://far"}}, http.DefaultClient, func(func(context.Context)) {})
	far := b.pick(0)
	expect := func(recommended, want string) {
		t.Helper()
		b.adoptLocal(far.base, recommended)
		if b.preferLocal(far).base != want {
			t.Fatalf("after a hint of %s, calls go to %s, want %s", recommended, b.preferLocal(far).base, want)
		}
	}
	expect("http://one", "http://one")
	expect("http://two", "http://one")
	b.recordFailure(b.local, &Error{Code: connect.CodeUnavailable})
	expect("http://one", far.base)
	expect("http://two", "http://two")
}
