package rpc

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/url"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/storage"
)

// LastEventIDHeader has the ID of the last event that a reconnecting client has received.
const LastEventIDHeader = "Last-Event-ID"

// The bounds of a client's delay before it reconnects. It is random, so that the clients of a
// failed broker do not all return at once.
const minReconnectDelay, maxReconnectDelay = time.Second, 10 * time.Second

// eventBufferBytes fits most events, which then need no allocation. An idle stream has no buffer.
const eventBufferBytes = 2 << 10

// EventRoute is an HTTP route that responds with server-sent events. It is admitted like a
// streaming RPC. A browser's EventSource cannot set headers, so the URL may have a token.
type EventRoute struct {
	// Pattern is as in Route.
	Pattern string
	// Parse checks a request that is not authorized yet. query lacks the token.
	Parse func(r *http.Request, query url.Values) (EventSource, error)
}

// EventSource is a parsed request of an EventRoute.
type EventSource interface {
	// Request returns the message by which the call is authorized.
	Request() any
	// Stream sends events until it fails.
	Stream(context.Context, *EventWriter) error
}

func (s *server) handleEvents(route EventRoute) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Cache-Control", "no-store")
		query, queryErr := url.ParseQuery(r.URL.RawQuery)
		call := admission.Call{
			Route: route.Pattern, Peer: r.RemoteAddr, Header: r.Header, URLToken: query.Get("token"), Stream: true,
			Request: r, Limit: storage.LimitGuest, Timeout: memoryTimeout, ResponseCost: jsonCost,
		}
		query.Del("token")
		out := &EventWriter{w: w, lastID: r.Header.Get(LastEventIDHeader), isHead: r.Method == http.MethodHead}
		err := s.serve(r.Context(), call, func(ctx context.Context, ticket *admission.Ticket) error {
			if queryErr != nil { // its text quotes the URL
				return Fail(v1.Reason_INVALID_ARGUMENT, nil, "the query is malformed: percent-encode each value")
			}
			source, err := route.Parse(r, query)
			if err != nil {
				return err
			}
			if err := ticket.Received(ctx, source.Request()); err != nil {
				return err
			}
			out.ticket = ticket
			return source.Stream(ctx, out)
		})
		if err != nil {
			out.fail(err)
		}
	})
}

// EventWriter is the response of an EventRoute. It sends the status only with the first event, so
// that an earlier error can still choose it.
type EventWriter struct {
	w       http.ResponseWriter
	ticket  *admission.Ticket
	lastID  string // the server has refused a header with a line break
	isHead  bool
	started bool
}

// Send sends one event. name is empty for an ordinary message. Neither name nor id may contain a
// line break. JSON escapes those of the message, whose content therefore cannot forge an event.
func (e *EventWriter) Send(ctx context.Context, name, id string, message proto.Message) error {
	var event []byte
	var err error
	if shared := bodyOf(ctx).sharedEncoding; shared != nil {
		event, err = shared.encodeOnce(func() ([]byte, error) { return appendEvent(nil, name, id, message) })
	} else {
		buffer, release := admission.Borrow(eventBufferBytes)
		defer release()
		event, err = appendEvent(buffer[:0], name, id, message)
	}
	if err != nil {
		return fmt.Errorf("encode event: %w", err)
	}
	e.ticket.KeepEncoded(cap(event)) // a stalled client holds only the encoded form
	if err := e.deliver(ctx, event); err != nil {
		return err
	}
	e.lastID = id // not earlier, or the event of a refusal would move the client past this one
	return nil
}

// KeepAlive sends a comment, which keeps proxies from closing the stream. Like Send, it releases
// the memory of the ticket's response, and waits while the caller is over its rate.
func (e *EventWriter) KeepAlive(ctx context.Context) error { return e.deliver(ctx, []byte(":\n")) }

func (e *EventWriter) deliver(ctx context.Context, lines []byte) error {
	if err := e.ticket.Sending(ctx); err != nil {
		return err
	}
	if err := e.write(lines); err != nil || e.isHead {
		return context.Canceled // the client has gone, has stalled, or wants no body
	}
	e.ticket.Sent(ctx, len(lines))
	return nil
}

func (e *EventWriter) write(lines []byte) error {
	if !e.started {
		e.started = true
		e.w.Header().Set("Content-Type", "text/event-stream; charset=utf-8") // or Python assumes Latin-1
		e.w.Header().Set("X-Content-Type-Options", "nosniff")
		markAsStream(e.w.Header().Set)
		delay := minReconnectDelay + rand.N(maxReconnectDelay-minReconnectDelay)
		if _, err := fmt.Fprintf(e.w, "retry: %d\n", delay.Milliseconds()); err != nil {
			return err
		}
	}
	if _, err := e.w.Write(lines); err != nil {
		return err
	}
	return http.NewResponseController(e.w).Flush()
}

// fail ends the response. EventSource reconnects after a stream has ended, but never after another
// status than 200. A retryable error must therefore be a stream, even if nothing was sent (INV-E5).
func (e *EventWriter) fail(err error) {
	name := "failure"
	switch {
	case Retryable(err):
		name = "interrupted"
	case !e.started:
		if code, _, _, _ := Describe(err); code == connect.CodeUnauthenticated {
			e.w.Header().Set("WWW-Authenticate", "Bearer")
		}
		WriteJSONError(e.w, err, "")
		return
	}
	// A client may forget its last ID if the first event of a connection has none.
	event := append(beginEvent(nil, name, e.lastID), encodeJSONError(err, "")...)
	_ = e.write(append(escapeLineBreaks(event), "\n\n"...)) // a failure means that the client has gone
}

func appendEvent(b []byte, name, id string, message proto.Message) ([]byte, error) {
	event, err := appendResponse(beginEvent(b, name, id), message)
	return append(escapeLineBreaks(event), "\n\n"...), err
}

// beginEvent appends the start of an event, up to its data.
func beginEvent(event []byte, name, id string) []byte {
	if name != "" {
		event = fmt.Appendf(event, "event: %s\n", name)
	}
	if id != "" {
		event = fmt.Appendf(event, "id: %s\n", id)
	}
	return append(event, "data: "...)
}

// escapeLineBreaks escapes the characters that JSON allows in a string, but at which the line
// readers of some languages would cut an event. Only the strings of an event's data can contain
// them.
func escapeLineBreaks(event []byte) []byte {
	for _, c := range [...]rune{'\u0085', '\u2028', '\u2029'} {
		if bytes.ContainsRune(event, c) {
			event = bytes.ReplaceAll(event, []byte(string(c)), fmt.Appendf(nil, `\u%04x`, c))
		}
	}
	return event
}
