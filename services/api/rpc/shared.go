package rpc

import (
	"context"
	"errors"
	"sync"
)

// SharedEncoding holds the text of a message that many streams send, so that only the first of them
// encodes it. All must use the same protocol. The zero value is ready for use.
type SharedEncoding struct {
	once sync.Once
	text []byte // never modified
	err  error
}

// Use calls send, which must send that one message on the stream that ctx belongs to.
func (e *SharedEncoding) Use(ctx context.Context, send func() error) error {
	b := bodyOf(ctx)
	b.sharedEncoding = e
	defer func() { b.sharedEncoding = nil }()
	return send()
}

func (e *SharedEncoding) encodeOnce(encode func() ([]byte, error)) ([]byte, error) {
	e.once.Do(func() {
		e.err = errNotEncoded // for the other streams, if encode panics
		e.text, e.err = encode()
	})
	return e.text, e.err
}

var errNotEncoded = errors.New("another stream has failed to encode the message")
