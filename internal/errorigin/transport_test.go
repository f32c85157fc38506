package errorigin_test

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/iotest"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/malachilog/malachi/internal/errorigin"
)

type clientFunc func(*http.Request) (*http.Response, error)

func (f clientFunc) Do(req *http.Request) (*http.Response, error) { return f(req) }

// callUntilError returns the error of one call.
func callUntilError(t *testing.T, kind connect.StreamType, client clientFunc) *connect.Error {
	t.Helper()
	spec := connect.Spec{StreamType: kind, Procedure: "/test.Service/Call"}
	stream, err := errorigin.NewTransport(client, "http://broker.invalid").NewClientStream(t.Context(), spec)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = stream.Close() }()
	if err = stream.Send(new(wrapperspb.StringValue)); err == nil || errors.Is(err, io.EOF) {
		err = stream.CloseSend()
	}
	for err == nil {
		err = stream.Receive(new(wrapperspb.StringValue))
	}
	ce, ok := errors.AsType[*connect.Error](err)
	if !ok {
		t.Fatalf("got %v, want a Connect error", err)
	}
	return ce
}

func envelope(flags byte, payload string) string {
	return string(binary.BigEndian.AppendUint32([]byte{flags}, uint32(len(payload)))) + payload
}

func TestOnlyDecodedErrorsAreRemote(t *testing.T) {
	const (
		unary, streaming = connect.StreamTypeUnary, connect.StreamTypeServer
		streamType       = "application/connect+proto"
		refusal          = `{"code":"invalid_argument","message":"protocol error: refused"}`
	)
	// The message's bytes look like the header of a last envelope.
	messages := envelope(0, "") + envelope(0, "\x0a\x05"+envelope(2, ""))
	end := envelope(2, `{"error":`+refusal+`}`)
	for _, c := range []struct {
		name              string
		kind              connect.StreamType
		status            int
		contentType, body string
		isRemote          bool
	}{
		{"refusal", unary, 400, "application/json", refusal, true},
		{"truncated refusal", unary, 400, "application/json", refusal[:20], false},
		{"page of a proxy", unary, 404, "text/html", "<html>", false},
		{"login page", unary, 200, "text/html", "<html>", false},
		{"truncated response", unary, 200, "application/proto", "\x0a\x05a", false},
		{"refusal of a stream", streaming, 200, streamType, messages + end, true},
		{"truncated refusal of a stream", streaming, 200, streamType, messages + end[:len(end)-1], false},
		{"truncated message", streaming, 200, streamType, messages + envelope(0, "\x0a\x01a")[:7], false},
		{"stream without an end", streaming, 200, streamType, messages, false},
		{"stream that a proxy refuses", streaming, 404, "application/json", refusal, false},
	} {
		for _, body := range []io.Reader{strings.NewReader(c.body), iotest.OneByteReader(strings.NewReader(c.body))} {
			err := callUntilError(t, c.kind, func(*http.Request) (*http.Response, error) {
				return &http.Response{
					Status: fmt.Sprint(c.status, " ", http.StatusText(c.status)), StatusCode: c.status,
					Header: http.Header{"Content-Type": {c.contentType}}, Body: io.NopCloser(body),
				}, nil
			})
			if err.IsRemote() != c.isRemote {
				t.Errorf("%s: %v is remote: %t, want %t", c.name, err, err.IsRemote(), c.isRemote)
			}
		}
	}
}

func TestFailedConnectionIsLocalAndKeepsItsCause(t *testing.T) {
	refused := errors.New("connection refused")
	for _, kind := range []connect.StreamType{connect.StreamTypeUnary, connect.StreamTypeServer} {
		err := callUntilError(t, kind, func(*http.Request) (*http.Response, error) { return nil, refused })
		if err.IsRemote() || err.Code() != connect.CodeUnavailable || !errors.Is(err, refused) {
			t.Errorf("%v: got %v (remote: %t), want a local error that is unavailable", kind, err, err.IsRemote())
		}
	}
}
