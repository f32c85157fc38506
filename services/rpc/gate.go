package rpc

import (
	"context"

	"connectrpc.com/connect/v2"
)

// Call describes an RPC or a plain HTTP request before its body is read.
type Call struct {
	// Route is the procedure of an RPC, or the pattern of a Route.
	Route  string
	Peer   string // IP address and port
	Header interface{ Get(string) string }
	// Stream means that the call can send more than one response.
	Stream bool
}

// Gate authorizes calls. Package gate implements it.
type Gate interface {
	// Admit identifies the caller. The call continues with the returned context.
	Admit(context.Context, Call) (context.Context, Pass, error)
}

// Pass follows one admitted call. An error ends the call.
type Pass interface {
	// Received checks a request before the handler sees it: a message, or the *http.Request of a
	// Route. It is called again for a Route once its body has arrived, which can take any time.
	Received(ctx context.Context, request any, bytes int) error
	// Sending is called before each response message, and Sent after it. Sent delays a stream that
	// exceeds its rate limit.
	Sending(ctx context.Context) error
	Sent(ctx context.Context, bytes int)
	// End must be called once, with the handler's result and the bytes that it read after Received.
	// It returns the result of the call.
	End(ctx context.Context, err error, bytes int) error
}

// openGate admits everything.
type openGate struct{}

func (g openGate) Admit(ctx context.Context, _ Call) (context.Context, Pass, error) {
	return ctx, g, nil
}
func (openGate) Received(context.Context, any, int) error      { return nil }
func (openGate) Sending(context.Context) error                 { return nil }
func (openGate) Sent(context.Context, int)                     {}
func (openGate) End(_ context.Context, err error, _ int) error { return err }

// gatedStream shows a Pass the same messages that the handler gets and sends.
type gatedStream struct {
	connect.ServerStream
	ctx  context.Context
	info *connect.CallInfo
	pass Pass
}

// Receive implements connect.ServerStream.
func (s *gatedStream) Receive(msg any) error {
	if err := s.ServerStream.Receive(msg); err != nil {
		return err
	}
	return s.pass.Received(s.ctx, msg, s.info.ReceiveStats.Size)
}

// Send implements connect.ServerStream.
func (s *gatedStream) Send(msg any) error {
	if err := s.pass.Sending(s.ctx); err != nil {
		return err
	}
	if err := s.ServerStream.Send(msg); err != nil {
		return err
	}
	if s.info.Spec.StreamType != connect.StreamTypeUnary {
		ReleaseScratch(s.ctx) // a stream may now wait for records, or for its rate limit
	}
	s.pass.Sent(s.ctx, s.info.SendStats.Size)
	return nil
}

type topicFilterKey struct{}

// WithTopicFilter restricts the topics that lists show to the caller.
func WithTopicFilter(ctx context.Context, visible func(topic string) bool) context.Context {
	return context.WithValue(ctx, topicFilterKey{}, visible)
}

// TopicFilter returns the caller's filter, or nil if it may see all topics. Lists must apply it
// before paging, because page tokens contain names.
func TopicFilter(ctx context.Context) func(topic string) bool {
	visible, _ := ctx.Value(topicFilterKey{}).(func(string) bool)
	return visible
}
