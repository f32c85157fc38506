package client

import "context"

// Tracer connects the client to a tracing system. It must be safe for concurrent use. The client
// calls each returned end function once, with the outcome.
type Tracer interface {
	// StartSend is called for each produced record, with its caller's context. The client appends
	// the returned headers to the record, if it has room for them.
	StartSend(ctx context.Context, topic string, r Record) (headers []Header, end func(error))
	// StartProcess is called for each attempt of Member.Handle, and returns the handler's context.
	StartProcess(ctx context.Context, topic, group string, r Record) (_ context.Context, end func(error))
}

// withHeaders returns r with more headers, and true. If they exceed a limit, or would make r large,
// it returns r unchanged.
func withHeaders(r Record, more []Header) (Record, bool) {
	longer := r
	longer.Headers = append(r.Headers[:len(r.Headers):len(r.Headers)], more...)
	if validateRecord(&longer) != nil || (isLarge(&longer) && !isLarge(&r)) {
		return r, false
	}
	return longer, true
}
